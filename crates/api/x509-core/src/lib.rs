//! Parsers for X.509 certificates and PKCS #10 requests.
#![no_std]

extern crate alloc;

mod der;
pub mod pkcs10;
pub mod x509;
