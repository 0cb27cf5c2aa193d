//! The costs by which a consumer with a producer limit ranks its producers.

use std::cmp::Ordering;

use smalti_base::time::Duration;

/// Sets the relative margin for switching producers. The RTTs must differ by more than the lower
/// RTT divided by this number.
const RTT_MARGIN_DIVISOR: u32 = 4;
/// The minimum RTT difference that justifies a switch. Smaller differences are jitter.
const RTT_MARGIN_MIN: Duration = Duration::from_millis(2);

/// The cost of a producer, with the most significant component first. Lower costs are preferred.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cost(pub Vec<CostComponent>);

/// One component of a [`Cost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CostComponent {
    /// A value that is compared without a margin.
    Exact(u64),
    /// A round-trip time, which is subject to jitter. An unknown RTT ranks last.
    Rtt(Option<Duration>),
}

impl CostComponent {
    fn order(self) -> (u64, Duration) {
        match self {
            Self::Exact(number) => (number, Duration::ZERO),
            Self::Rtt(rtt) => (0, rtt.unwrap_or(Duration::MAX)),
        }
    }

    /// Returns whether this component is sufficiently lower than `other` to justify a switch.
    fn is_clearly_below(self, other: Self) -> bool {
        match (self, other) {
            (Self::Rtt(Some(rtt)), Self::Rtt(Some(other))) => {
                rtt.saturating_add((rtt / RTT_MARGIN_DIVISOR).max(RTT_MARGIN_MIN)) < other
            }
            (one, other) => one.order() < other.order(),
        }
    }
}

impl Cost {
    /// Returns whether the cost includes a known round-trip time.
    pub(super) fn is_measured(&self) -> bool {
        self.0
            .iter()
            .any(|part| matches!(part, CostComponent::Rtt(Some(_))))
    }

    /// Compares two costs without a margin, for choices that do not require a switch.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Ordering {
        let order = |cost: &Self| cost.0.iter().map(|part| part.order()).collect::<Vec<_>>();
        order(self).cmp(&order(other))
    }

    /// Returns whether this cost is sufficiently lower than `other` to justify a switch.
    #[must_use]
    pub fn is_clearly_below(&self, other: &Self) -> bool {
        for (&one, &other) in self.0.iter().zip(&other.0) {
            if one.is_clearly_below(other) {
                return true;
            }
            if other.is_clearly_below(one) {
                return false;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rtt(millis: u64) -> CostComponent {
        CostComponent::Rtt(Some(Duration::from_millis(millis)))
    }

    #[test]
    fn the_first_component_outside_the_margin_decides() {
        let exact = CostComponent::Exact;
        let table = [
            (vec![exact(1)], vec![exact(2)], true),
            (vec![exact(2)], vec![exact(2)], false),
            (vec![exact(1), rtt(90)], vec![exact(2), rtt(1)], true),
            (vec![exact(1), rtt(10)], vec![exact(1), rtt(90)], true),
            (vec![rtt(100)], vec![rtt(126)], true),
            (vec![rtt(100)], vec![rtt(125)], false),
            (vec![rtt(1)], vec![rtt(3)], false),
            (vec![rtt(1)], vec![rtt(4)], true),
            (vec![rtt(100), exact(0)], vec![rtt(110), exact(1)], true),
            (vec![rtt(110), exact(0)], vec![rtt(100), exact(1)], true),
            (vec![rtt(900)], vec![CostComponent::Rtt(None)], true),
            (
                vec![CostComponent::Rtt(None)],
                vec![CostComponent::Rtt(None)],
                false,
            ),
            (vec![], vec![], false),
        ];
        for (one, other, expected) in table {
            let one = Cost(one);
            let other = Cost(other);
            assert_eq!(one.is_clearly_below(&other), expected, "{one:?} {other:?}");
            assert!(!(expected && other.is_clearly_below(&one)));
        }
    }

    #[test]
    fn initial_selection_uses_no_margin() {
        let near = Cost(vec![rtt(100)]);
        let far = Cost(vec![rtt(101)]);
        assert_eq!(near.compare(&far), Ordering::Less);
        assert_eq!(
            far.compare(&Cost(vec![CostComponent::Rtt(None)])),
            Ordering::Less
        );
    }
}
