//! Black-box tests of the server over the network.
//!
//! `golden/etcd` has scripts that a real etcd answers identically. `golden/own` has those that are
//! specific to knarr, or need a newer etcd than the reference. `script` runs them, and `served`
//! provides a server and its clients.
//!
//! `tls` tests certificates, `queues` locks and elections, `rights` permission changes during a
//! request, `past` history that is only on disk, and `gateway` valid and invalid JSON.

#[path = "../../../store/tests/contract/etcd.rs"]
mod etcd;
mod gateway;
mod past;
mod queues;
mod rights;
mod script;
mod served;
mod tls;
