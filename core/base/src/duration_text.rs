//! Serializes a duration of the configuration as text, such as `1m 30s`. Use it with
//! `#[serde(with = "..")]`.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

struct DurationText(Duration);

impl Serialize for DurationText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(self.0))
    }
}

impl<'de> Deserialize<'de> for DurationText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(DurationVisitor).map(Self)
    }
}

struct DurationVisitor;

impl de::Visitor<'_> for DurationVisitor {
    type Value = Duration;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a duration with a unit, such as \"500ms\" or \"1m 30s\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
        humantime::parse_duration(text).map_err(|error| {
            let cause = crate::text::escape(&error.to_string());
            E::custom(format_args!("invalid duration: {cause}"))
        })
    }
}

/// Serializes `duration` as text.
pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    DurationText(*duration).serialize(serializer)
}

/// Deserializes a duration from text. Fails if a number has no unit.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    Ok(DurationText::deserialize(deserializer)?.0)
}

/// Serializes an optional duration as text.
pub mod option {
    use super::{Deserialize, Deserializer, Duration, DurationText, Serialize, Serializer};

    /// Serializes `duration` as optional text.
    pub fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        duration.map(DurationText).serialize(serializer)
    }

    /// Deserializes a duration from optional text. Fails if a number has no unit.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<DurationText>::deserialize(deserializer)?.map(|text| text.0))
    }
}
