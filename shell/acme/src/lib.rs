//! Orders certificates from an ACME CA.
