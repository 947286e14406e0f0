//! Installs third-party programs with the manifests in `programs/`, and checks that each does its
//! job. `scripts/fetch-programs` provides them, and only `scripts/test --all` runs these tests.

mod long;
