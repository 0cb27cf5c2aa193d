//! Generates the setters of non-exhaustive settings, which users cannot write as struct literals.

macro_rules! setters {
    ($settings:ty; $($setter:ident($field:ident: $value:ty);)*) => {
        impl $settings {$(
            #[doc = concat!("Sets [`", stringify!($field), "`](Self::", stringify!($field), ").")]
            #[must_use]
            pub fn $setter(mut self, $field: $value) -> Self {
                self.$field = $field.into();
                self
            }
        )*}
    };
}
