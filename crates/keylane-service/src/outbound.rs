//! TLS and proxy settings of outgoing HTTP requests. Shared with the `keylane` command; not API.
