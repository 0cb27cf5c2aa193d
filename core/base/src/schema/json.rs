//! Converts an encoded value to JSON, using only its schema.

use std::fmt::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::content::{Content, Parts};
use super::difference::ResolveError;
use super::shape::{Name, Primitive, Schema, Shape};
use super::source::{Integer, Source};
use crate::text::is_unprintable;
use crate::wire::DecodeError;

/// The maximum number of output bytes per input byte. Names and empty values have no encoding, so a
/// short value could otherwise expand without limit.
const OUTPUT_PER_BYTE: usize = 256;
/// The number of output bytes that every value may use in addition to its allowance per input byte.
const OUTPUT_FREE: usize = 64 << 10;
/// The maximum output for one value, in bytes.
const OUTPUT_MAX: usize = 128 << 20;

/// Returns `bytes` as one line of JSON without control characters. Both arguments may be untrusted.
///
/// The format is that of `serde_json`, with these exceptions:
/// - Byte strings are base64 strings, and `[u8; 32]`, the encoding of ids, is a hexadecimal string.
/// - A map whose keys are not strings or integers is an array of `[key, value]` pairs.
/// - Non-finite floats are the strings `"NaN"`, `"inf"` and `"-inf"`.
///
/// The result is `{"base64":"..."}` if there is no schema, if the schema does not describe `bytes`,
/// or if the value exceeds the limits on depth and size.
#[must_use]
pub fn to_json(bytes: &[u8], schema: Option<&Schema>) -> String {
    let converted = schema.and_then(|schema| convert(bytes, schema).ok());
    converted.unwrap_or_else(|| format!(r#"{{"base64":"{}"}}"#, STANDARD.encode(bytes)))
}

fn convert(bytes: &[u8], schema: &Schema) -> Result<String, ResolveError> {
    let allowed = bytes.len().saturating_mul(OUTPUT_PER_BYTE);
    let mut converter = Converter {
        source: Source::new(bytes, schema),
        output: String::new(),
        output_max: allowed.saturating_add(OUTPUT_FREE).min(OUTPUT_MAX),
    };
    converter.value(&schema.root, 0)?;
    converter.source.end()?;
    Ok(converter.output)
}

struct Converter<'a, 's> {
    source: Source<'a, 's>,
    output: String,
    output_max: usize,
}

impl<'s> Converter<'_, 's> {
    fn value(&mut self, shape: &'s Shape, depth: u32) -> Result<(), ResolveError> {
        // `open` enforces the limits on depth and on the number of steps.
        let (content, inside) = self.source.open(shape, depth)?;
        // Each case has its own function, which keeps the frame of this recursive function small.
        match content {
            Content::Primitive(primitive) => self.primitive(primitive),
            Content::Option(inner) => self.option(inner, inside),
            Content::Sequence(item) => self.sequence(item, inside),
            Content::Map(key, value) => self.map(key, value, inside),
            Content::Parts(Parts::Same(32, Shape::Primitive(Primitive::U8))) => self.id(),
            Content::Parts(parts) => self.array(parts, inside),
            Content::Fields(names, shapes) => self.object(names, shapes, inside),
            Content::Enum(variants) => self.variant(variants, inside),
            Content::Unknown => Err(ResolveError::unknown()),
        }
    }

    fn option(&mut self, inner: &'s Shape, depth: u32) -> Result<(), ResolveError> {
        match self.source.take()? {
            true => self.value(inner, depth),
            false => self.write("null"),
        }
    }

    fn sequence(&mut self, item: &'s Shape, depth: u32) -> Result<(), ResolveError> {
        let len = self.source.take()?;
        self.array(Parts::Same(len, item), depth)
    }

    fn array(&mut self, parts: Parts<'s>, depth: u32) -> Result<(), ResolveError> {
        self.output.push('[');
        for index in 0..parts.len() {
            self.separate(index);
            self.value(parts.get(index), depth)?;
        }
        self.write("]")
    }

    fn object(
        &mut self,
        names: &[Name],
        shapes: &'s [Shape],
        depth: u32,
    ) -> Result<(), ResolveError> {
        self.output.push('{');
        for (index, (name, shape)) in names.iter().zip(shapes).enumerate() {
            self.separate(index);
            self.string(name)?;
            self.output.push(':');
            self.value(shape, depth)?;
        }
        self.write("}")
    }

    fn map(&mut self, key: &'s Shape, value: &'s Shape, depth: u32) -> Result<(), ResolveError> {
        let len: usize = self.source.take()?;
        let [open, before_key, after_key, after_value, close] = self.map_syntax(key, depth);
        self.output.push_str(open);
        for index in 0..len {
            self.separate(index);
            self.output.push_str(before_key);
            self.value(key, depth)?;
            self.output.push_str(after_key);
            self.value(value, depth)?;
            self.output.push_str(after_value);
        }
        self.write(close)
    }

    fn map_syntax(&self, key: &'s Shape, depth: u32) -> [&'static str; 5] {
        use Primitive::{Char, I8, I16, I32, I64, I128, Text, U8, U16, U32, U64, U128};
        match self.source.schema.content(key, depth).map(|it| it.0) {
            Ok(Content::Primitive(Text | Char)) => ["{", "", ":", "", "}"],
            Ok(Content::Primitive(I8 | I16 | I32 | I64 | I128 | U8 | U16 | U32 | U64 | U128)) => {
                ["{", "\"", "\":", "", "}"]
            }
            _ => ["[", "[", ",", "]", "]"],
        }
    }

    fn variant(&mut self, variants: &'s [(Name, Shape)], depth: u32) -> Result<(), ResolveError> {
        let variant = self.source.variant(variants)?;
        let Some(content) = variant.content else {
            return self.string(variant.name);
        };
        self.output.push('{');
        self.string(variant.name)?;
        self.output.push(':');
        self.value(content, depth)?;
        self.write("}")
    }

    fn id(&mut self) -> Result<(), ResolveError> {
        let id: [u8; 32] = self.source.take()?;
        self.output.push('"');
        for byte in id {
            self.write(format_args!("{byte:02x}"))?;
        }
        self.write("\"")
    }

    fn primitive(&mut self, primitive: Primitive) -> Result<(), ResolveError> {
        match primitive {
            Primitive::Unit => self.write("null"),
            Primitive::Bool => {
                let value: bool = self.source.take()?;
                self.write(value)
            }
            Primitive::F32 => {
                let value: f32 = self.source.take()?;
                self.float(value, value.is_finite())
            }
            Primitive::F64 => {
                let value: f64 = self.source.take()?;
                self.float(value, value.is_finite())
            }
            Primitive::Char => {
                let value: char = self.source.take()?;
                self.string(value.encode_utf8(&mut [0; 4]))
            }
            Primitive::Text => {
                let value: &str = self.source.take()?;
                self.string(value)
            }
            Primitive::Bytes => {
                let value: &[u8] = self.source.take()?;
                self.write(format_args!("\"{}\"", STANDARD.encode(value)))
            }
            integer => match self.source.integer(integer)? {
                Some(Integer::NonNegative(value)) => self.write(value),
                Some(Integer::Negative(value)) => self.write(value),
                None => Err(ResolveError::unknown()),
            },
        }
    }

    fn float(&mut self, value: impl fmt::Debug, is_finite: bool) -> Result<(), ResolveError> {
        let quote = if is_finite { "" } else { "\"" };
        self.write(format_args!("{quote}{value:?}{quote}"))
    }

    fn string(&mut self, text: &str) -> Result<(), ResolveError> {
        self.output.push('"');
        for char in text.chars() {
            match char {
                '"' | '\\' => self.output.extend(['\\', char]),
                '\n' => self.output.push_str("\\n"),
                char if is_unprintable(char) => {
                    for unit in char.encode_utf16(&mut [0; 2]) {
                        self.write(format_args!("\\u{unit:04x}"))?;
                    }
                }
                char => self.output.push(char),
            }
        }
        self.write("\"")
    }

    fn separate(&mut self, index: usize) {
        if index > 0 {
            self.output.push(',');
        }
    }

    /// Appends `text` and checks the size limit. Every value ends with a call of this method.
    fn write(&mut self, text: impl fmt::Display) -> Result<(), ResolveError> {
        match write!(self.output, "{text}") {
            Ok(()) if self.output.len() <= self.output_max => Ok(()),
            _ => Err(ResolveError::malformed(DecodeError::Unbounded)),
        }
    }
}
