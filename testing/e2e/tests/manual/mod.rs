//! The examples in the README and the manual.

mod http_reference;
mod javascript;
mod pages;
mod readme;
