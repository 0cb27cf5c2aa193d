//! A deterministic `select!`.
//!
//! By default, `tokio::select!` starts polling at a random branch, which a simulation can replay
//! only in a new process. The lints of this crate ban it in favour of [`select!`](crate::select).

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

/// Waits on several futures, and runs the branch of the first one that completes.
///
/// Unlike `tokio::select!`, this macro always polls the futures from top to bottom, so a simulation
/// can replay it deterministically.
///
/// The macro accepts two to six branches of the form `pattern = future => expression`, separated by
/// commas. As in tokio, the comma after a block is optional. The patterns must be irrefutable, and
/// tokio's preconditions and `else` branch are not supported.
///
/// A branch that is always ready starves the branches below it. Put cancellation first and the
/// busiest branch last.
///
/// # Cancel safety
/// The other futures are dropped before the selected branch runs. Use only futures that are cancel
/// safe.
///
/// # Examples
/// ```
/// # use std::future::{pending, ready};
/// # futures_util::FutureExt::now_or_never(async {
/// let winner = smalti::select! {
///     () = pending::<()>() => "never",
///     n = ready(3) => if n == 3 { "three" } else { "other" },
/// };
/// assert_eq!(winner, "three");
/// # }).unwrap();
/// ```
#[macro_export]
macro_rules! select {
    (biased; $($branches:tt)*) => {
        $crate::__select_parse!([] $($branches)*)
    };
    ($($branches:tt)*) => {
        $crate::__select_parse!([] $($branches)*)
    };
}

/// Moves one branch at a time into the brackets, and ends each with a comma.
///
/// A block must be matched before an expression. Otherwise, a following pattern such as `()` would
/// be parsed as a call of the block.
#[doc(hidden)]
#[macro_export]
macro_rules! __select_parse {
    ([$($parsed:tt)*]) => {
        $crate::__select_poll!($($parsed)*)
    };
    ([$($parsed:tt)*] $p:pat = $f:expr => { $($b:tt)* }, $($rest:tt)*) => {
        $crate::__select_parse!([$($parsed)* $p = $f => { $($b)* },] $($rest)*)
    };
    ([$($parsed:tt)*] $p:pat = $f:expr => { $($b:tt)* } $($rest:tt)*) => {
        $crate::__select_parse!([$($parsed)* $p = $f => { $($b)* },] $($rest)*)
    };
    ([$($parsed:tt)*] $p:pat = $f:expr => $b:expr $(, $($rest:tt)*)?) => {
        $crate::__select_parse!([$($parsed)* $p = $f => $b,] $($($rest)*)?)
    };
}

/// Polls the parsed branches of [`select!`](crate::select).
#[doc(hidden)]
#[macro_export]
macro_rules! __select_poll {
    ($p0:pat = $f0:expr => $b0:expr, $p1:pat = $f1:expr => $b1:expr $(,)?) => {{
        let first = $crate::__select::of2(::std::pin::pin!($f0), ::std::pin::pin!($f1)).await;
        match first {
            $crate::__select::Of2::A($p0) => $b0,
            $crate::__select::Of2::B($p1) => $b1,
        }
    }};
    ($p0:pat = $f0:expr => $b0:expr, $p1:pat = $f1:expr => $b1:expr, $p2:pat = $f2:expr => $b2:expr $(,)?) => {{
        let first = $crate::__select::of3(
            ::std::pin::pin!($f0),
            ::std::pin::pin!($f1),
            ::std::pin::pin!($f2),
        )
        .await;
        match first {
            $crate::__select::Of3::A($p0) => $b0,
            $crate::__select::Of3::B($p1) => $b1,
            $crate::__select::Of3::C($p2) => $b2,
        }
    }};
    ($p0:pat = $f0:expr => $b0:expr, $p1:pat = $f1:expr => $b1:expr, $p2:pat = $f2:expr => $b2:expr, $p3:pat = $f3:expr => $b3:expr $(,)?) => {{
        let first = $crate::__select::of4(
            ::std::pin::pin!($f0),
            ::std::pin::pin!($f1),
            ::std::pin::pin!($f2),
            ::std::pin::pin!($f3),
        )
        .await;
        match first {
            $crate::__select::Of4::A($p0) => $b0,
            $crate::__select::Of4::B($p1) => $b1,
            $crate::__select::Of4::C($p2) => $b2,
            $crate::__select::Of4::D($p3) => $b3,
        }
    }};
    ($p0:pat = $f0:expr => $b0:expr, $p1:pat = $f1:expr => $b1:expr, $p2:pat = $f2:expr => $b2:expr, $p3:pat = $f3:expr => $b3:expr, $p4:pat = $f4:expr => $b4:expr $(,)?) => {{
        let first = $crate::__select::of5(
            ::std::pin::pin!($f0),
            ::std::pin::pin!($f1),
            ::std::pin::pin!($f2),
            ::std::pin::pin!($f3),
            ::std::pin::pin!($f4),
        )
        .await;
        match first {
            $crate::__select::Of5::A($p0) => $b0,
            $crate::__select::Of5::B($p1) => $b1,
            $crate::__select::Of5::C($p2) => $b2,
            $crate::__select::Of5::D($p3) => $b3,
            $crate::__select::Of5::E($p4) => $b4,
        }
    }};
    ($p0:pat = $f0:expr => $b0:expr, $p1:pat = $f1:expr => $b1:expr, $p2:pat = $f2:expr => $b2:expr, $p3:pat = $f3:expr => $b3:expr, $p4:pat = $f4:expr => $b4:expr, $p5:pat = $f5:expr => $b5:expr $(,)?) => {{
        let first = $crate::__select::of6(
            ::std::pin::pin!($f0),
            ::std::pin::pin!($f1),
            ::std::pin::pin!($f2),
            ::std::pin::pin!($f3),
            ::std::pin::pin!($f4),
            ::std::pin::pin!($f5),
        )
        .await;
        match first {
            $crate::__select::Of6::A($p0) => $b0,
            $crate::__select::Of6::B($p1) => $b1,
            $crate::__select::Of6::C($p2) => $b2,
            $crate::__select::Of6::D($p3) => $b3,
            $crate::__select::Of6::E($p4) => $b4,
            $crate::__select::Of6::F($p5) => $b5,
        }
    }};
}

/// Defines the result type and the function for one number of branches.
macro_rules! first_of {
    ($of:ident, $function:ident: $($variant:ident $future:ident),+) => {
        /// The output of the future that completed first.
        #[derive(Debug)]
        pub enum $of<$($variant),+> {
            $(
                /// The output of the branch at this position.
                $variant($variant),
            )+
        }

        /// Polls the futures in order until one completes.
        pub async fn $function<$($variant: Future),+>(
            $(mut $future: Pin<&mut $variant>),+
        ) -> $of<$($variant::Output),+> {
            poll_fn(|cx| {
                $(
                    if let Poll::Ready(output) = $future.as_mut().poll(cx) {
                        return Poll::Ready($of::$variant(output));
                    }
                )+
                Poll::Pending
            })
            .await
        }
    };
}

first_of!(Of2, of2: A a, B b);
first_of!(Of3, of3: A a, B b, C c);
first_of!(Of4, of4: A a, B b, C c, D d);
first_of!(Of5, of5: A a, B b, C c, D d, E e);
first_of!(Of6, of6: A a, B b, C c, D d, E e, F f);

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    #[test]
    fn the_first_ready_branch_in_source_order_is_taken() {
        let taken = async {
            crate::select! {
                () = pending::<()>() => "never",
                () = ready(()) => "first",
                () = ready(()) => "second",
            }
        };
        assert_eq!(taken.now_or_never(), Some("first"));
    }

    #[test]
    fn the_comma_after_a_block_is_optional() {
        let taken = async {
            crate::select! {
                biased;
                () = pending() => { 1 }
                () = pending() => { 2 },
                () = pending() => 3,
                [number] = ready([4]) => { number }
                (a, b) = ready((2, 3)) => { a + b }
            }
        };
        assert_eq!(taken.now_or_never(), Some(4));
    }

    #[test]
    fn branches_can_break_and_use_values_that_the_futures_borrowed() {
        let mut numbers = vec![1, 2, 3];
        let sum = async {
            let mut sum = 0;
            loop {
                let next = async { numbers.pop() };
                crate::select! {
                    number = next => match number {
                        Some(number) => sum += number,
                        None => break sum + numbers.len(),
                    },
                    () = pending::<()>() => return 0,
                }
            }
        };
        assert_eq!(sum.now_or_never(), Some(6));
    }
}
