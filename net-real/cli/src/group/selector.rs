//! Resolves the argument that names a group.
//!
//! Any peer can create a group with any name. A command that changes a group or writes a backup
//! therefore computes the group's id, and only commands that display data search for a name.

use std::collections::BTreeSet;

use smalti::GroupId;
use smalti::admin::GroupReport;
use smalti::primitives::Name;
use smalti_base::id::hex;
use smalti_base::text::quote;
use smalti_core::internal::raw::{self, CollectionKind};

use super::credentials::Credentials;
use crate::observer::Claim;

/// The number of digits of an id that `smalti inspect` shows.
const SHORT_ID_LEN: usize = 10;

const HINT: &str = "Start an application that opens the group, also before `create` or `restore`.";

/// The kind of a group, which determines how its key is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Collection(CollectionKind),
    Log,
    /// A group that the application joins with a key.
    Custom,
}

const KINDS: [(&str, GroupKind); 9] = [
    ("map", GroupKind::Collection(CollectionKind::Map)),
    ("set", GroupKind::Collection(CollectionKind::Set)),
    ("vec", GroupKind::Collection(CollectionKind::Vec)),
    (
        "priority_queue",
        GroupKind::Collection(CollectionKind::PriorityQueue),
    ),
    ("cell", GroupKind::Collection(CollectionKind::Cell)),
    ("once", GroupKind::Collection(CollectionKind::Once)),
    ("leases", GroupKind::Collection(CollectionKind::Leases)),
    ("log", GroupKind::Log),
    ("group", GroupKind::Custom),
];

impl GroupKind {
    /// Returns the kind that a member reports.
    pub(crate) const fn of(report: &GroupReport) -> Self {
        match raw::collection_kind(report) {
            Some(kind) => Self::Collection(kind),
            None if report.log.is_some() => Self::Log,
            None => Self::Custom,
        }
    }

    /// Splits `KIND:NAME`.
    fn split(text: &str) -> Option<(Self, &str)> {
        let (prefix, name) = text.split_once(':')?;
        let (_, kind) = KINDS.iter().find(|(it, _)| *it == prefix)?;
        Some((*kind, name))
    }
}

/// Identifies exactly one group, whatever the peers report.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    pub(crate) id: GroupId,
    /// The name in `KIND:NAME`.
    name: Option<Name>,
    /// Whether a member must report the name. The id of a custom group with a secret does not
    /// depend on its name, so a secret in the environment would otherwise select its group under
    /// any name.
    checks_name: bool,
}

impl From<GroupId> for Selector {
    fn from(id: GroupId) -> Self {
        Self {
            id,
            name: None,
            checks_name: false,
        }
    }
}

impl Selector {
    /// Parses a full id, or derives the id from `KIND:NAME` and the secrets in `credentials`.
    pub(crate) fn parse(text: &str, credentials: &Credentials) -> Result<Self, String> {
        if let Some(bytes) = hex::decode(text.as_bytes()) {
            return Ok(GroupId::from_bytes(bytes).into());
        }
        let (kind, name) = GroupKind::split(text).ok_or_else(|| {
            let kinds = KINDS.map(|(it, _)| it).join(", ");
            let text = quote(text);
            format!(
                "{text} does not identify a group; pass KIND:NAME, or the full id that `smalti \
                 inspect --json` shows. KIND is one of {kinds}."
            )
        })?;
        Ok(Self {
            id: credentials.group_id(kind, name),
            name: Some(name.into()),
            checks_name: kind == GroupKind::Custom && credentials.has_secret(),
        })
    }

    /// Returns whether this is the group that has `id` and is reported under `name`.
    pub(super) fn matches(&self, id: GroupId, name: &Name) -> bool {
        id == self.id && (!self.checks_name || self.name.as_ref() == Some(name))
    }

    /// Returns the name from which the group's key is derived, even if no peer runs the group.
    pub(super) fn key_name(&self, claims: &[Claim]) -> Result<Name, String> {
        match self.members(claims) {
            Ok(members) => Ok(members[0].name.clone()),
            Err(error) if self.checks_name => Err(error),
            Err(_) => Ok(self.name.clone().unwrap_or_else(|| self.id.short().into())),
        }
    }

    /// Returns the claims to be a member of this group. Fails if there is none.
    pub(crate) fn members(&self, claims: &[Claim]) -> Result<Vec<Claim>, String> {
        if claims.iter().any(|it| self.matches(it.group, &it.name)) {
            // The key is derived from the name, which a report may truncate.
            let with_name = |claim: &Claim| Claim {
                name: self.name.as_ref().unwrap_or(&claim.name).clone(),
                ..claim.clone()
            };
            let members = claims.iter().filter(|it| it.group == self.id);
            return Ok(members.map(with_name).collect());
        }
        let Some(name) = &self.name else {
            return Err(format!(
                "no member of group {} is reachable. {HINT}",
                self.id
            ));
        };
        let namesakes = claims.iter().filter(|it| it.name == *name);
        let namesakes: BTreeSet<GroupId> = namesakes.map(|it| it.group).collect();
        let remedy = if namesakes.is_empty() {
            HINT.to_owned()
        } else {
            format!(
                "Check the kind, --group-secret-file and --write-key-file, or pass a full id. \
                 Other groups with this name: {}",
                list(&namesakes)
            )
        };
        Err(format!(
            "no reachable peer has opened a group '{name}' of this kind and with these secrets. \
             {remedy}"
        ))
    }
}

/// Returns an argument that selects a group in a command with `credentials`, and that needs no
/// quotes in a shell. The reported `name` is used only if the id is derived from it.
pub(crate) fn argument(id: GroupId, name: &str, credentials: &Credentials) -> String {
    let mut kinds = KINDS.iter().filter(|_| is_shell_word(name));
    match kinds.find(|(_, kind)| credentials.group_id(*kind, name) == id) {
        Some((kind, _)) => format!("{kind}:{name}"),
        None => id.to_string(),
    }
}

pub(super) fn is_shell_word(text: &str) -> bool {
    let is_literal = |it: char| it.is_ascii_alphanumeric() || "-_./:".contains(it);
    text.chars().all(is_literal)
}

/// Returns the group that is reported under the name, `KIND:NAME` or id prefix `wanted`. The
/// reports are not authenticated, so the result may only be displayed.
pub(crate) fn search(claims: &[Claim], wanted: &str) -> Result<Selector, String> {
    // A full id is never a name, under which an impostor could stand in for an unreachable group.
    if let Some(bytes) = hex::decode(wanted.as_bytes()) {
        let selector = Selector::from(GroupId::from_bytes(bytes));
        return selector.members(claims).map(|_| selector);
    }
    let groups = |matches: &dyn Fn(&Claim) -> bool| -> BTreeSet<GroupId> {
        let claims = claims.iter().filter(|it| matches(it));
        claims.map(|it| it.group).collect()
    };
    let by_id = groups(&|it| !wanted.is_empty() && it.group.to_string().starts_with(wanted));
    let by_name =
        groups(&|it| it.name == wanted || GroupKind::split(wanted) == Some((it.kind, &it.name)));
    // A match by id takes precedence, because an impostor can create a group whose name equals the
    // id of the real group.
    let is_id = !by_id.is_empty() && (by_name.is_empty() || wanted.len() >= SHORT_ID_LEN);
    let found = if is_id { by_id } else { by_name };
    let wanted = quote(wanted);
    match found.first() {
        Some(id) if found.len() == 1 => Ok((*id).into()),
        Some(_) => Err(format!(
            "several groups are called {wanted}; pass the id of one: {}",
            list(&found)
        )),
        None if claims.is_empty() => Err(format!(
            "there is no group {wanted}: no reachable peer has opened a group"
        )),
        None => {
            let names: BTreeSet<String> = claims.iter().map(|it| it.name.to_string()).collect();
            let names = Vec::from_iter(names).join(", ");
            Err(format!("there is no group {wanted}, only {names}"))
        }
    }
}

fn list(groups: &BTreeSet<GroupId>) -> String {
    Vec::from_iter(groups.iter().map(GroupId::to_string)).join(", ")
}

#[cfg(test)]
mod tests {
    use smalti::PeerId;

    use super::*;

    fn claim(byte: u8, kind: GroupKind, name: &str) -> Claim {
        Claim {
            peer: PeerId::from_bytes([1; 32]),
            group: GroupId::from_bytes([byte; 32]),
            kind,
            name: name.into(),
        }
    }

    #[test]
    fn a_name_cannot_shadow_an_id() {
        let absent = GroupId::from_bytes([0xab; 32]).to_string();
        let claims = [
            claim(0x11, GroupKind::Log, "prices"),
            claim(0x22, GroupKind::Log, "1111111111"),
            claim(0x33, GroupKind::Log, "22"),
            claim(0x44, GroupKind::Custom, "22"),
            claim(0x55, GroupKind::Log, &absent),
        ];
        let found = |wanted| search(&claims, wanted).map(|it| it.id.as_bytes()[0]);
        assert_eq!(found("prices"), Ok(0x11));
        assert_eq!(found("1111111111"), Ok(0x11));
        assert_eq!(found("33"), Ok(0x33));
        assert_eq!(found("group:22"), Ok(0x44));
        for (wanted, expected) in [
            ("22", "several groups are called '22'"),
            (
                "map:prices",
                "there is no group 'map:prices', only 1111111111, 22,",
            ),
            (&absent, "no member of group abab"),
        ] {
            let error = found(wanted).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_printed_argument_selects_its_group() {
        let credentials = Credentials::default();
        for (prefix, kind) in KINDS {
            let id = credentials.group_id(kind, "a:b");
            let quoted = credentials.group_id(kind, "a;b");
            for (id, name, expected) in [
                (id, "a:b", format!("{prefix}:a:b")),
                (id, "forged", id.to_string()),
                (quoted, "a;b", quoted.to_string()),
            ] {
                assert_eq!(argument(id, name, &credentials), expected);
                assert_eq!(Selector::parse(&expected, &credentials).unwrap().id, id);
            }
        }
    }
}
