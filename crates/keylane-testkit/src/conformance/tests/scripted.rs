//! The scripted source keeps every rule, optional ones included.

use crate::conformance::{Wrapped, Wrapper};
use crate::script::ScriptedSource;

pub(super) struct Bare;
pub(super) type Scripted = Wrapped<Bare>;

impl Wrapper for Bare {
    type Source = ScriptedSource;

    fn wrap(source: ScriptedSource) -> ScriptedSource {
        source
    }
}

crate::source_conformance!(Scripted);
