//! Converts a panic into a failure of its seed, including the source location.

use std::any::Any;
use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    /// The message and location of the last panic. The outer `Option` is `None` unless this thread
    /// is catching panics.
    static CAUGHT: RefCell<Option<Option<String>>> = const { RefCell::new(None) };
}

/// Runs `body` and catches any panic without printing it.
///
/// A panic may leave the data that `body` borrows in an inconsistent state. That data can be
/// inspected, but should not be used further.
///
/// # Errors
/// Returns the message and source location of the panic if `body` panics.
pub fn catch<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    install_hook();
    let outer = CAUGHT.replace(Some(None));
    let result = panic::catch_unwind(AssertUnwindSafe(body));
    let caught = CAUGHT.replace(outer).flatten();
    result.map_err(|payload| caught.unwrap_or_else(|| text_of(&*payload)))
}

fn install_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_caught = CAUGHT.with_borrow_mut(|caught| {
                let Some(slot) = caught else { return false };
                let text = text_of(info.payload());
                *slot = Some(match info.location() {
                    Some(at) => format!("panic at {}:{}: {text}", at.file(), at.line()),
                    None => format!("panic: {text}"),
                });
                true
            });
            if !is_caught {
                previous(info);
            }
        }));
    });
}

fn text_of(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else {
        "a non-string payload".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_an_error_with_message_and_location() {
        assert_eq!(catch(|| 7), Ok(7));
        let error = catch(|| panic!("no {}", "way")).unwrap_err();
        assert!(
            error.ends_with(": no way") && error.contains("panics.rs:"),
            "{error}"
        );
        let inner = catch(|| {
            assert!(catch(|| panic!("within")).is_err());
            panic!("without")
        });
        assert!(inner.unwrap_err().ends_with(": without"));
    }
}
