//! The kube-apiserver request pipeline, without IO. All access to cluster state goes through it.
//!
//! `call.rs` lists the stages in order: request info, authentication, impersonation, authorization,
//! body, decoding and defaulting. Then, per attempt: apply to the live object, mutating admission,
//! prepare, validate, validating admission, commit. A failed compare starts a new attempt. The
//! pipeline is an `async fn` that can suspend at any point for IO ([`Ask`]); [`Call::step`] resumes
//! it with the answer and the current [`World`].
//!
//! The caller must step again with the answer to every `Ask`, and must not expose a revision before
//! the store reports it durable.
#![no_std]

extern crate alloc;

mod admission;
mod aggregation;
mod audit;
mod auth;
mod authz_webhook;
mod bindings;
pub mod bootstrap;
mod bootstrap_update;
mod call;
mod component_status;
mod conversion_webhook;
mod convert;
mod custom;
mod decode_errors;
mod delete;
mod discovery;
mod escalation;
mod eviction;
mod exchange;
mod filter;
mod flow;
mod gated_defaults;
pub mod identity_lease;
mod impersonation;
mod ip_port_allocation;
mod kinds;
mod local_api_services;
mod managed_fields;
mod meta;
mod node_authorizer;
mod object;
mod options;
mod past;
mod patch;
mod projection;
mod rbac;
mod read;
mod references;
mod request;
mod request_labels;
mod resource_metrics;
mod response;
mod reviews;
mod stored;
mod streams;
mod subresource;
mod table;
mod takeover;
mod token_request;
mod unimplemented_fields;
mod views;
mod watch;
mod webhook;
mod write;

pub use admission::Plugins;
pub use admission::external_ip_ranger::ExternalIps;
pub use admission::node_restriction::is_label_for_others;
pub use admission::pod_security::{Level, LevelVersion, PodSecurity, Policy, Version};
pub use aggregation::{Availability, availability, discovery_check, openapi_request};
pub use auth::{Claims, Credential};
pub use authz_webhook::{Question, Verdict, Verdicts};
pub use call::{Access, Config, World};
pub use discovery::{OPENAPI_V2_PROTOBUF, openapi_document};
pub use exchange::{Answer, Ask, Call, Content, Step};
pub use filter::node_name;
pub use flow::{Cost, FlowUpkeep, flow_upkeep};
pub use knarr_api_core::EventType;
pub use knarr_api_core::Method;
pub use local_api_services::local_api_service_writes;
pub use meta::uid;
pub use object::{Snapshot, Storage, pieces};
pub use past::{Moment, PastRange, PastRefusal};
pub use projection::{project_event, project_node};
pub use request::{Request, RequestInfo, User};
pub use request_labels::{RequestLabels, RequestLine};
pub use resource_metrics::{ResourceMetrics, Usage};
pub use response::{Body, ProxyMode, ProxyTarget, Response, Transport};
pub use stored::{Stored, Unreadable, canonical, needs_conversion, note_of_a_server};
pub use takeover::{Report, Takeover, Tally, everything};
pub use token_request::TokenPolicy;
pub use views::Views;
pub use watch::{Seen, Selectable, WatchSpec, WatchStart};
pub use webhook::{WebhookRequest, WebhookResponse};
