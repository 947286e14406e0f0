//! Reads the datastore and the service of k3s, and decides what carries over to knarr.
//!
//! [`sqlite`] reads the file format, [`kine`] the table in which k3s keeps its keys, and
//! [`service`] k3s's command line and environment. [`objects`] removes the add-ons that knarr has
//! built in, and [`workloads`] finds the Pods that the dry run has to evaluate.
#![no_std]

extern crate alloc;

mod ingress_controllers;
pub mod kine;
pub mod objects;
pub mod service;
pub mod sqlite;
mod storage_classes;
pub mod workloads;
