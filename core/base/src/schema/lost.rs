//! Detects data loss in a round trip through another schema.

use super::content::{Content, Parts};
use super::difference::{Difference, PathSegment, ResolveError};
use super::shape::{Name, Schema, Shape};
use super::source::Source;

/// Compares a value before (`sent`) and after (`back`) a round trip through another schema. Returns
/// the first difference, or `None` if the values are equal.
pub fn lost(schema: &Schema, sent: &[u8], back: &[u8]) -> Option<Difference> {
    let mut pair = ValuePair {
        sent: Source::new(sent, schema),
        back: Source::new(back, schema),
        steps: Vec::new(),
    };
    let found = pair.compare(&schema.root, 0).ok()??;
    let steps = pair.steps.into_iter().rev();
    let trouble = ResolveError::differs("unknown", schema.describe(found));
    steps
        .fold(trouble, ResolveError::within)
        .difference(schema.path_root())
}

/// Two encoded values that are read in lockstep.
struct ValuePair<'a, 's> {
    sent: Source<'a, 's>,
    back: Source<'a, 's>,
    /// The path to the current position.
    steps: Vec<PathSegment>,
}

impl<'s> ValuePair<'_, 's> {
    /// Returns the shape of the first nested value that differs.
    fn compare(&mut self, shape: &'s Shape, depth: u32) -> Result<Option<&'s Shape>, ResolveError> {
        let (content, inside) = self.sent.open(shape, depth)?;
        // Each case has its own function, which keeps the frame of this recursive function small.
        match content {
            Content::Option(inner) => self.compare_option(shape, inner, inside),
            Content::Sequence(inner) => self.compare_all(shape, &[inner], inside),
            Content::Map(key, value) => self.compare_all(shape, &[key, value], inside),
            Content::Parts(parts) => self.compare_parts(parts, None, inside),
            Content::Fields(names, shapes) => {
                self.compare_parts(Parts::Each(shapes), Some(names), inside)
            }
            Content::Enum(variants) => self.compare_variant(shape, variants, inside),
            Content::Primitive(_) | Content::Unknown => self.compare_bytes(shape, depth),
        }
    }

    fn compare_option(
        &mut self,
        whole: &'s Shape,
        inner: &'s Shape,
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        match (self.sent.take::<bool>()?, self.back.take::<bool>()?) {
            (true, true) => self.compare(inner, depth),
            (sent, back) => Ok((sent != back).then_some(whole)),
        }
    }

    fn compare_parts(
        &mut self,
        parts: Parts<'s>,
        names: Option<&[Name]>,
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        for part in 0..parts.len() {
            let step = names.map_or(PathSegment::Part(part), |names| {
                PathSegment::Field(names[part].clone())
            });
            if let Some(found) = self.compare_child(step, parts.get(part), depth)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn compare_variant(
        &mut self,
        whole: &'s Shape,
        variants: &'s [(Name, Shape)],
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        let variant = self.sent.variant(variants)?;
        if self.back.variant(variants)?.name != variant.name {
            return Ok(Some(whole));
        }
        let step = PathSegment::Variant(variant.name.clone());
        match variant.content {
            Some(inner) => self.compare_child(step, inner, depth),
            None => Ok(None),
        }
    }

    fn compare_bytes(
        &mut self,
        shape: &'s Shape,
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        let (sent, back) = (self.sent.rest, self.back.rest);
        self.sent.deserializer(shape, depth).skip()?;
        self.back.deserializer(shape, depth).skip()?;
        let sent = &sent[..sent.len() - self.sent.rest.len()];
        let back = &back[..back.len() - self.back.rest.len()];
        Ok((sent != back).then_some(shape))
    }

    /// Compares a child value. If it differs, `step` remains on the path.
    fn compare_child(
        &mut self,
        step: PathSegment,
        shape: &'s Shape,
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        self.steps.push(step);
        let found = self.compare(shape, depth)?;
        if found.is_none() {
            self.steps.pop();
        }
        Ok(found)
    }

    /// Compares a sequence or a map, each of whose elements consists of `shapes`.
    fn compare_all(
        &mut self,
        whole: &'s Shape,
        shapes: &[&'s Shape],
        depth: u32,
    ) -> Result<Option<&'s Shape>, ResolveError> {
        let lens: (usize, usize) = (self.sent.take()?, self.back.take()?);
        if lens.0 != lens.1 {
            return Ok(Some(whole));
        }
        for _ in 0..lens.0 {
            self.sent.spend(1)?;
            for shape in shapes {
                if let Some(found) = self.compare_child(PathSegment::Element, shape, depth)? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }
}
