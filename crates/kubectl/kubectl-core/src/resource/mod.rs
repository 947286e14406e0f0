//! Object selection: resource types from discovery, names and selectors from
//! arguments, and objects from files.

mod documents;
mod manifests;
mod mapper;
mod query;

pub use documents::documents;
pub use manifests::{Input, Manifest, inputs};
pub use mapper::{ApiResource, Mapper};
pub use query::{NoName, Query, Target, Targets};
