//! Finds the fields that a type fills with a default if they are missing.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fit::fit;
use super::shape::{Body, Schema, Shape};

/// A field of a named type, as the indexes of the type, the variant and the field. A struct counts
/// as one variant.
pub type Field = (u32, u32, u32);

/// The maximum number of fields that are tested. Further fields are treated as required.
const FIELDS_MAX: usize = 1_024;

/// Returns the fields that `T` does not require, by omitting each field in turn.
pub(super) fn find<T: Serialize + DeserializeOwned>(schema: &Schema) -> Vec<Field> {
    let fields = schema.fields().into_iter().take(FIELDS_MAX);
    let is_filled = |field: &Field| {
        let fit = fit::<T>(&schema.without(*field));
        fit.is_readable && fit.differences.is_empty()
    };
    fields.filter(is_filled).collect()
}

impl Schema {
    /// Returns all named fields.
    fn fields(&self) -> Vec<Field> {
        let mut fields = Vec::new();
        for (at, named) in (0..).zip(&self.types) {
            for (variant, shape) in (0..).zip(named.body.shapes()) {
                if let Shape::Fields(names, _) = shape {
                    fields.extend((0..).zip(names).map(|(field, _)| (at, variant, field)));
                }
            }
        }
        fields
    }

    /// Returns a copy of the schema without the given field.
    fn without(&self, (at, variant, field): Field) -> Self {
        let mut types = self.types.clone();
        let shape = match types.get_mut(at as usize).map(|it| &mut it.body) {
            Some(Body::Struct(shape)) => Some(shape),
            Some(Body::Enum(variants)) => variants.get_mut(variant as usize).map(|(_, it)| it),
            None => None,
        };
        let field = field as usize;
        if let Some(Shape::Fields(names, shapes)) = shape
            && field < names.len().min(shapes.len())
        {
            names.remove(field);
            shapes.remove(field);
        }
        Self::new(self.root.clone(), types)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::schema::filled;

    #[derive(Serialize, Deserialize)]
    struct Order {
        id: u8,
        note: Option<u8>,
        #[serde(default)]
        count: u8,
        side: Side,
    }

    #[derive(Serialize, Deserialize)]
    enum Side {
        Buy,
        Sell { at: u8, by: Option<u8> },
    }

    #[test]
    fn only_fields_with_a_default_are_filled() {
        let schema = Schema::of::<Order>();
        let name = |(at, variant, field): &Field| {
            let mut shapes = schema.types[*at as usize].body.shapes();
            match shapes.nth(*variant as usize) {
                Some(Shape::Fields(names, _)) => names[*field as usize].clone(),
                other => panic!("{other:?}"),
            }
        };
        let filled: Vec<_> = filled::<Order>().iter().map(name).collect();
        assert_eq!(filled, ["note", "count", "by"]);
    }
}
