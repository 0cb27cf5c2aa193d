//! The transport settings that applications can change.

use super::limits::WINDOW_BUDGET;

/// The congestion control algorithm for the data that an endpoint sends.
///
/// The two ends of a connection may use different algorithms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CongestionControl {
    /// CUBIC (RFC 9438), which treats every lost packet as congestion. It is therefore slow on a
    /// long path with random packet loss.
    #[default]
    Cubic,
    /// Quinn's experimental implementation of BBR, which tolerates random packet loss.
    ///
    /// BBR can take more than a fair share of a congested link. It uses the randomness of the
    /// operating system, so the simulator refuses it in runs that must be replayable.
    Bbr,
}

/// The settings of the QUIC transport, for
/// [`NetworkBuilder::with_tuning`](crate::NetworkBuilder::with_tuning).
///
/// The defaults suit nodes on one host, in one data centre or on different continents.
///
/// # Examples
/// ```
/// use smalti::network::{CongestionControl, Tuning};
///
/// // Suits a long path with random packet loss, on a node with little memory.
/// let mut tuning = Tuning::default();
/// tuning.congestion_control = CongestionControl::Bbr;
/// tuning.window_budget = 32 << 20;
/// let builder = smalti::Network::builder("shop").with_tuning(tuning);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// The congestion control algorithm. The default is CUBIC.
    pub congestion_control: CongestionControl,
    /// The maximum total size, in bytes, of the stream windows that have grown beyond 1 MiB.
    ///
    /// A window grows up to 32 MiB if the application reads fast on a long path. The default is
    /// 256 MiB for both directions of all connections. If the budget is exhausted, further streams
    /// continue with a window of 1 MiB. Zero disables the growth.
    pub window_budget: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            congestion_control: CongestionControl::default(),
            window_budget: WINDOW_BUDGET,
        }
    }
}
