//! The kube-apiserver request pipeline, without IO. All access to cluster state goes through it.
//!
//! `call.rs` lists the stages in order: request info, authentication, impersonation, authorization,
//! body, decoding and defaulting. Then, per attempt: apply to the live object, mutating admission,
//! prepare, validate, validating admission, commit. A failed compare starts a new attempt. The
//! pipeline is an `async fn` that can suspend at any point for IO ([`Ask`]); [`Call::step`] resumes
//! it with the answer and the current [`Context`].
//!
//! The caller must step again with the answer to every `Ask`, and must not expose a revision before
//! the store reports it durable.
#![no_std]

extern crate alloc;

mod aggregation;
mod audit;
mod auth;
mod bindings;
pub mod bootstrap;
mod bootstrap_update;
mod call;
pub mod cluster_version;
mod coalescing;
mod component_status;
mod custom_metrics;
mod decode_errors;
mod delete;
mod discovery;
mod driver;
mod eviction;
mod filter;
mod flow;
mod gated_defaults;
mod history;
pub mod identity_lease;
mod impersonation;
mod kept_volume;
mod local_api_services;
mod managed_fields;
mod missing_keys;
pub mod multiplex;
mod options;
mod past;
mod past_secrets;
mod patch;
pub mod pod_facts;
mod projection;
mod read;
pub mod replaced_node;
mod request_labels;
mod resource_metrics;
mod response;
mod reviews;
mod streams;
mod subresource;
mod takeover;
mod token_request;
mod tunnel;
mod volume_transfer;
mod watch;
mod write;

pub use aggregation::{Availability, availability, discovery_check, is_proxied, openapi_request};
pub use coalescing::{coalesce, coalesce_updates};
pub use discovery::PLATFORM;
pub use discovery::{OPENAPI_V2_PROTOBUF, openapi_document};
pub use driver::{Call, Step};
pub use flow::{FlowUpkeep, flow_upkeep};
pub use knarr_admission_core::node_restriction::is_label_for_others;
pub use knarr_admission_core::{choose_plugins, namespace_restriction, toggled_plugins};
pub use knarr_api_core::{EventType, Method};
pub use knarr_apiserver_context_core::authz_webhook::{Question, Verdict, Verdicts};
pub use knarr_apiserver_context_core::changes::{ChangeBatch, ChangeQuery, is_of_namespace};
pub use knarr_apiserver_context_core::config::{Access, Config, ExternalIps, Plugins, TokenPolicy};
pub use knarr_apiserver_context_core::credential::{Claims, Credential};
pub use knarr_apiserver_context_core::exchange::{Answer, Ask, Content, Cost};
pub use knarr_apiserver_context_core::history::{Moment, PastRange, PastRefusal};
pub use knarr_apiserver_context_core::metadata::uid;
pub use knarr_apiserver_context_core::object::{Snapshot, Storage, node_name, pieces, tree_at};
pub use knarr_apiserver_context_core::pod_security::{Level, LevelVersion, Policy, Version};
pub use knarr_apiserver_context_core::pod_security_config::PodSecurity;
pub use knarr_apiserver_context_core::proxy::{ProxyMode, ProxyTarget, Transport};
pub use knarr_apiserver_context_core::rbac::Rule;
pub use knarr_apiserver_context_core::request::{Request, RequestInfo};
pub use knarr_apiserver_context_core::stored::{
    Stored, Unreadable, needs_conversion, note_of_a_server,
};
pub use knarr_apiserver_context_core::usage::{ResourceMetrics, Usage};
pub use knarr_apiserver_context_core::views::Views;
pub use knarr_apiserver_context_core::webhook::{WebhookRequest, WebhookResponse};
pub use knarr_apiserver_context_core::{Context, User, default_roles};
pub use local_api_services::local_api_service_writes;
pub use missing_keys::MissingKeys;
pub use projection::{project_event, project_node};
pub use request_labels::{RequestLabels, RequestLine};
pub use response::{Body, Response};
pub use takeover::{Report, Takeover, Tally, canonical, everything};
pub use tunnel::TunnelOffer;
pub use watch::{ObservedEvent, Selectable, SharingKey, UnreadableChange, WatchSpec, WatchStart};
