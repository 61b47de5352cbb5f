//! An option whose default is not a constant, and for which the engine behaves differently if the
//! user has set it.

/// The user's value of an option, if there is one, and the value that applies otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setting<T> {
    Default(T),
    Chosen(T),
}

impl<T: Copy> Setting<T> {
    pub(crate) fn get(self) -> T {
        let (Self::Default(value) | Self::Chosen(value)) = self;
        value
    }

    pub(crate) fn chosen(self) -> Option<T> {
        match self {
            Self::Default(_) => None,
            Self::Chosen(value) => Some(value),
        }
    }
}
