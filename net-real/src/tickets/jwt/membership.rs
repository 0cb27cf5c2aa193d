//! Requirements on claims that have several values, such as roles and scopes.

use std::fmt;

use serde_json::Value;

/// A requirement that a claim, or a part of one, contains a value.
#[derive(Clone, Debug)]
pub(super) enum Membership {
    /// The JSON at `path` is `value`, or a list that has this member.
    Member { path: Vec<String>, value: Value },
    /// The token grants this OAuth scope.
    Scope(String),
}

impl Membership {
    /// Returns whether `claims`, which is a JSON object, meets the requirement.
    pub(super) fn holds(&self, claims: &Value) -> bool {
        match self {
            Self::Member { path, value } => {
                let claim = path.iter().try_fold(claims, |json, name| json.get(name));
                claim.is_some_and(|claim| contains(claim, value))
            }
            // RFC 9068 defines `scope`. Microsoft Entra ID and Okta use `scp` instead.
            Self::Scope(scope) => match claims.get("scope").or_else(|| claims.get("scp")) {
                Some(Value::String(all)) => all.split(' ').any(|it| !it.is_empty() && it == scope),
                Some(Value::Array(all)) => all.iter().any(|it| it == scope),
                _ => false,
            },
        }
    }
}

/// Some providers omit the list around a single member.
fn contains(claim: &Value, value: &Value) -> bool {
    claim == value || claim.as_array().is_some_and(|list| list.contains(value))
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member { path, value } => write!(f, "the member {value} in the claim {path:?}"),
            Self::Scope(scope) => write!(f, "the scope {scope:?}"),
        }
    }
}
