//! The settings of a group member.
//!
//! Applications set the [`Config`]. Only simulations change the [`ReplicationLimits`]. The settings
//! on which all members must agree are replicated as [`Rules`](crate::entries::Rules).

mod flow_control;
mod settings;

pub use self::flow_control::{ReachedLimits, ReplicationLimits};
pub(crate) use self::settings::FETCH_BATCH_MAX;
pub use self::settings::{
    Config, InternalSettings, LeadershipPreference, Storage, TIME_MAX, VOTERS_MAX,
};
