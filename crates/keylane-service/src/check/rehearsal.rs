//! Lets the `keylane` command take part in the check; not API.
