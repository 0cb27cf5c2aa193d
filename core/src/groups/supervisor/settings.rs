//! The settings that all users of a member must agree on.

use std::any::{TypeId, type_name};
use std::fmt;

use smalti_base::id::{GroupId, UniqueId};
use smalti_base::text::Name;
use smalti_consensus::config::{Config, LeadershipPreference};
use smalti_consensus::entries::Retention;

use crate::tickets::Validators;

/// The type of a collection, or of the state of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContentType(TypeId, &'static str);

impl ContentType {
    pub(crate) fn of<T: 'static>() -> Self {
        Self(TypeId::of::<T>(), type_name::<T>())
    }
}

/// The identity of a member, and the settings that cannot change while it runs.
#[derive(Clone)]
pub(in crate::groups) struct MemberSettings {
    pub(in crate::groups) name: Name,
    /// Identifies the kind and the secrets of a collection or a log that hosts can find.
    pub(in crate::groups) family: Option<GroupId>,
    /// `None` for an application's state machine. Two of them are never equal, because each one has
    /// its own initial state.
    pub(in crate::groups) contents: Option<ContentType>,
    /// The signature of the state machine.
    pub(in crate::groups) signature: UniqueId,
    pub(in crate::groups) version: u32,
    pub(in crate::groups) config: Config,
    pub(in crate::groups) counts_downtime: bool,
    pub(in crate::groups) persists_write_key: bool,
    pub(in crate::groups) validators: Validators,
    /// `None` for a reader, which can share a member with any preference.
    pub(in crate::groups) preference: Option<LeadershipPreference>,
    /// Applies only if the member creates the group, and is therefore not compared.
    pub(in crate::groups) retention: Retention,
}

/// A setting that differs between a member or a host, and a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::groups) struct Mismatch {
    setting: &'static str,
    current: String,
    wanted: String,
}

impl Mismatch {
    fn of<T: PartialEq + fmt::Debug>(setting: &'static str, current: T, wanted: T) -> Option<Self> {
        (current != wanted).then(move || Self {
            setting,
            current: format!("{current:?}"),
            wanted: format!("{wanted:?}"),
        })
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`, but ", self.setting, self.current)?;
        if self.current == self.wanted {
            // All closures in one function have the same name.
            f.write_str("another type with that name was requested")
        } else {
            write!(f, "`{}` was requested", self.wanted)
        }
    }
}

impl MemberSettings {
    /// Returns the first setting that `wanted` does not share with a member that has these settings
    /// and this `preference`.
    pub(super) fn mismatch(
        &self,
        preference: Option<LeadershipPreference>,
        wanted: &Self,
    ) -> Option<Mismatch> {
        macro_rules! compare {
            ($setting:literal, $($field:ident).+) => {
                Mismatch::of($setting, self.$($field).+, wanted.$($field).+)
            };
        }
        let contents = self.contents.zip(wanted.contents);
        let contents = contents.filter(|(current, wanted)| current != wanted);
        let contents = contents.map(|(current, wanted)| Mismatch {
            setting: "the type",
            current: current.1.to_owned(),
            wanted: wanted.1.to_owned(),
        });
        contents
            .or_else(|| compare!("the storage", config.storage))
            .or_else(|| compare!("the version", version))
            .or_else(|| compare!("expire_during_downtime set to", counts_downtime))
            .or_else(|| compare!("persist_write_secret set to", persists_write_key))
            .or_else(|| Mismatch::of("the preference", preference?, wanted.preference?))
            .or_else(|| self.config_mismatch(&wanted.config))
            .or_else(|| {
                let (current, wanted) = self.validators.difference(&wanted.validators)?;
                let setting = "the ticket validators";
                Some(Mismatch {
                    setting,
                    current,
                    wanted,
                })
            })
    }

    /// Compares the consensus settings, and describes only the first field that differs.
    fn config_mismatch(&self, wanted: &Config) -> Option<Mismatch> {
        let mut mismatch = Mismatch::of("the consensus setting", &self.config, wanted)?;
        let fields = |text: &str| -> Vec<String> {
            let fields = text.split([',', '{', '}']);
            fields.map(|field| field.trim().to_owned()).collect()
        };
        let mut pairs = std::iter::zip(fields(&mismatch.current), fields(&mismatch.wanted));
        if let Some(pair) = pairs.find(|(current, wanted)| current != wanted) {
            (mismatch.current, mismatch.wanted) = pair;
        }
        Some(mismatch)
    }
}

impl fmt::Debug for MemberSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberSettings")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
