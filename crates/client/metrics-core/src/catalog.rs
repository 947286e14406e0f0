//! Every metric that knarr exports, in a module per endpoint.
//!
//! After a change, regenerate the reference: `KNARR_BLESS=1 cargo xtask test
//! crates/client/metrics-core`.
#![allow(non_upper_case_globals, reason = "a search for a metric's name finds its exporter")]

use crate::{Kind, Metric, Section, buckets};

/// Declares modules of metrics, each as `Kind name(labels) [BUCKETS] "help";`, and lists them in
/// `SECTIONS`.
macro_rules! catalog {
    (@labels) => { &[] };
    (@labels $labels:expr) => { $labels };
    (@buckets) => { &[] };
    (@buckets $buckets:ident) => { buckets::$buckets };
    ($(mod $module:ident $title:literal $endpoint:literal {
        $($kind:ident $name:ident $(($labels:expr))? $([$buckets:ident])? $help:literal;)*
    })*) => {
        $(
            #[doc = $title]
            pub mod $module {
                use super::*;
                $(
                    #[doc = $help]
                    pub const $name: &Metric = &Metric {
                        name: stringify!($name),
                        kind: Kind::$kind,
                        labels: catalog!(@labels $($labels)?),
                        buckets: catalog!(@buckets $($buckets)?),
                        help: $help,
                    };
                )*
                /// All metrics of this module.
                pub const ALL: &[&Metric] = &[$($name),*];
            }
        )*

        /// The whole catalog.
        pub const SECTIONS: &[Section] = &[$(Section {
            module: stringify!($module),
            title: $title,
            endpoint: $endpoint,
            metrics: $module::ALL,
        }),*];
    };
}

const BUILD: &[&str] = &[
    "git_version",
    "major",
    "minor",
    "build_date",
    "compiler",
    "git_commit",
    "git_tree_state",
    "go_version",
    "platform",
];
const STORAGE: &[&str] = &["volume_plugin", "operation_name", "status", "migrated"];
const FLOW: &[&str] = &["priority_level", "flow_schema"];
const REJECTION: &[&str] = &["priority_level", "flow_schema", "reason"];
const REQUEST_SLI: &[&str] =
    &["component", "verb", "group", "version", "resource", "subresource", "scope"];
const REQUEST: &[&str] =
    &["component", "verb", "group", "version", "resource", "subresource", "scope", "dry_run"];
const REQUEST_CODE: &[&str] = &[
    "component",
    "verb",
    "group",
    "version",
    "resource",
    "subresource",
    "scope",
    "dry_run",
    "code",
];
const TERMINATION: &[&str] =
    &["component", "verb", "group", "version", "resource", "subresource", "scope", "code"];
const ROUTE: &[&str] = &["kind", "namespace", "name", "backend"];
const ROUTE_CODE: &[&str] = &["kind", "namespace", "name", "backend", "code"];
const OPERATION: &[&str] = &["operation_type"];
const RPC: &[&str] = &["grpc_service", "grpc_method", "grpc_type"];
const RPC_RESULT: &[&str] = &["grpc_service", "grpc_method", "grpc_type", "grpc_code"];
const JOB_SYNC: &[&str] = &["action", "completion_mode", "result"];
const CLAIM: &[&str] = &["namespace", "persistentvolumeclaim"];
const CONTAINER: &[&str] = &["container", "namespace", "pod"];
const CGROUP: &[&str] = &["container", "id", "image", "name", "namespace", "pod"];
const CGROUP_CPU: &[&str] = &["container", "id", "image", "name", "namespace", "pod", "cpu"];
const CGROUP_DISK: &[&str] = &["container", "id", "image", "name", "namespace", "pod", "device"];
const CGROUP_FAULT: &[&str] =
    &["container", "id", "image", "name", "namespace", "pod", "failure_type", "scope"];
const INTERFACE: &[&str] = &["container", "id", "image", "interface", "name", "namespace", "pod"];
const PROBE: &[&str] = &["container", "namespace", "pod", "pod_uid", "probe_type", "result"];

catalog! {
    mod process "Process"
        "`/metrics` of every component. Components that share a process report the same values."
    {
        Counter process_cpu_seconds_total "CPU time in seconds.";
        Gauge process_max_fds "Limit on open file descriptors.";
        Gauge process_open_fds "Open file descriptors.";
        Gauge process_resident_memory_bytes "Resident memory size in bytes.";
        Gauge process_start_time_seconds "Process start time, in seconds since the Unix epoch.";
        Gauge process_virtual_memory_bytes "Virtual memory size in bytes.";
        Gauge process_virtual_memory_max_bytes "Limit on virtual memory in bytes.";
    }

    mod component "Kubernetes components"
        "`/metrics` of every component except the etcd API. Components that share a process \
         report the same values."
    {
        Gauge kubernetes_build_info(BUILD)
            "Always 1; the labels are the fields of `/version`.";
        Gauge kubernetes_feature_enabled(&["name", "stage"])
            "Whether knarr implements a feature gate, and it is enabled.";
        Histogram rest_client_request_duration_seconds(&["host", "verb"]) [CLIENT]
            "Latency of requests to the API server.";
        Counter rest_client_requests_total(&["host", "method", "code"])
            "Requests to the API server. The host is empty within a process.";
    }

    mod slis "Health checks"
        "`/metrics/slis` of the same components, once a health endpoint has been requested."
    {
        Gauge kubernetes_healthcheck(&["name", "type"]) "Whether the last health check passed.";
        Counter kubernetes_healthchecks_total(&["name", "type", "status"])
            "Health checks, by result.";
    }

    mod apiserver "API server"
        "`/metrics` on port 6443. Request metrics include the components in the same process."
    {
        Gauge aggregator_unavailable_apiservice(&["name"])
            "Whether an APIService with a Service is unavailable.";
        Counter aggregator_unavailable_apiservice_total(&["name", "reason"])
            "Times that an APIService became unavailable.";
        Histogram apiserver_admission_webhook_admission_duration_seconds
            (&["name", "operation", "rejected", "type"]) [WEBHOOK]
            "Latency of calls to admission webhooks.";
        Counter apiserver_audit_error_total(&["plugin"]) "Audit events lost, by backend.";
        Counter apiserver_audit_event_total "Audit events generated.";
        Gauge apiserver_authentication_config_controller_last_config_info
            (&["hash", "apiserver_id_hash"])
            "1 for the SHA-256 of the authentication configuration in use.";
        Gauge apiserver_authorization_config_controller_last_config_info
            (&["hash", "apiserver_id_hash"])
            "1 for the SHA-256 of the authorization configuration in use.";
        Gauge apiserver_encryption_config_controller_last_config_info
            (&["hash", "apiserver_id_hash"])
            "1 for the SHA-256 of the encryption configuration in use.";
        Histogram apiserver_client_certificate_expiration_seconds [EXPIRATION]
            "Remaining lifetime of the client certificates of requests.";
        Gauge apiserver_current_inflight_requests(&["request_kind"])
            "The most requests that executed at once in the last second.";
        Gauge apiserver_flowcontrol_current_executing_requests(FLOW)
            "Requests currently executing.";
        Gauge apiserver_flowcontrol_current_executing_seats(FLOW)
            "Seats occupied by executing requests.";
        Gauge apiserver_flowcontrol_current_inqueue_requests(FLOW) "Requests waiting in a queue.";
        Gauge apiserver_flowcontrol_current_inqueue_seats(FLOW)
            "Seats requested by queued requests.";
        Counter apiserver_flowcontrol_dispatched_requests_total(FLOW) "Requests dispatched.";
        Gauge apiserver_flowcontrol_nominal_limit_seats(&["priority_level"])
            "Concurrency limit of a priority level, before borrowing and lending.";
        Counter apiserver_flowcontrol_rejected_requests_total(REJECTION)
            "Requests rejected by API priority and fairness.";
        Gauge apiserver_longrunning_requests(REQUEST_SLI) "Open watches.";
        Histogram apiserver_request_duration_seconds(REQUEST) [REQUEST]
            "Time until the response is ready, except for watches and proxied requests.";
        Histogram apiserver_request_sli_duration_seconds(REQUEST_SLI) [REQUEST_SLI]
            "The same without the time spent in webhooks and in flow control queues.";
        Counter apiserver_request_terminations_total(TERMINATION)
            "Requests that the server ended because of overload or a timeout.";
        Counter apiserver_request_total(REQUEST_CODE)
            "Requests, by verb, resource and status code.";
        Gauge apiserver_requested_deprecated_apis
            (&["group", "version", "resource", "subresource", "removed_release"])
            "1 for each deprecated API that has been requested.";
        Gauge apiserver_resource_objects(&["group", "resource"]) "Stored objects, by resource.";
        Gauge apiserver_storage_objects(&["resource"])
            "The same under its earlier name, with the group in the resource.";
        Histogram apiserver_response_sizes(REQUEST_SLI) [RESPONSE_BYTES]
            "Size of the responses to reads in bytes, as uncompressed JSON.";
        Gauge apiserver_storage_size_bytes(&["storage_cluster_id"])
            "Memory used by live data and history. Absent with an external etcd.";
        Counter knarr_backup_failures_total "Scheduled backups that failed.";
        Gauge knarr_backup_last_success_timestamp_seconds
            "Time of the last good scheduled backup, in seconds since the Unix epoch; 0 if none.";
        Gauge knarr_backup_last_warnings(&["reason"])
            "Files that the last scheduled backup lacks or may have torn. Absent after a start.";
        Gauge knarr_store_archive_bytes "Disk space used by archived history.";
        Gauge knarr_store_budget_bytes "Memory budget for current versions and recent history.";
        Gauge knarr_store_history_bytes "Memory used by recent history.";
        Gauge knarr_store_live_bytes "Memory used by the current version of all keys.";
        Gauge knarr_store_refused_writes
            "Writes refused because they would exceed the memory budget.";
        Gauge knarr_store_revision "The newest durable revision.";
    }

    mod gateway "Gateway"
        "`/metrics` of the API server on the same machine, or `http://127.0.0.1:10262/metrics` of \
         a separate `knarr gateway`. `backend` is the Service port that was chosen for a request, \
         as `NAMESPACE/SERVICE:PORT`. It is empty if there is none, as for a host outside the \
         cluster. Requests that match no rule, or that a source list denies, have only a `code`. \
         The series of a deleted route or backend are removed."
    {
        Gauge knarr_gateway_pool_limit(&["pool"]) "The size of a pool.";
        Counter knarr_gateway_pool_rejections_total(&["pool", "reason"])
            "Refusals because a pool was full, or a client or upstream had its share.";
        Gauge knarr_gateway_pool_usage(&["pool"]) "How much of a pool is in use.";
        Histogram knarr_gateway_request_duration_seconds(ROUTE) [DEFAULT]
            "Time until the response headers, by Ingress, HTTPRoute or GRPCRoute.";
        Counter knarr_gateway_requests_total(ROUTE_CODE)
            "Requests by route, backend and status class.";
    }

    mod data_plane "Data plane"
        "`/metrics` of the kubelet."
    {
        Gauge coredns_cache_entries(&["type"]) "Cached answers of upstream DNS servers.";
        Counter coredns_cache_hits_total(&["type"]) "Forwarded queries that the cache answered.";
        Counter coredns_cache_misses_total "Forwarded queries that the cache could not answer.";
        Histogram coredns_dns_request_duration_seconds(&["zone"]) [DNS]
            "Time to answer a DNS query.";
        Histogram coredns_dns_request_size_bytes(&["zone", "proto"]) [DNS_BYTES]
            "Size of DNS queries.";
        Counter coredns_dns_requests_total(&["zone", "proto", "family", "type"])
            "Well-formed DNS queries that were answered. The zone is always `.`.";
        Histogram coredns_dns_response_size_bytes(&["zone", "proto"]) [DNS_BYTES]
            "Size of DNS responses.";
        Counter coredns_dns_responses_total(&["zone", "rcode"]) "DNS responses, by response code.";
        Counter knarr_data_plane_pool_rejections_total(&["pool", "reason"])
            "Queries and connections that DNS or a published port refused, because a pool was \
             full, or a client or upstream had its share.";
    }

    mod etcd "etcd API"
        "`/metrics` on the [etcd API](etcd.md#health-and-metrics)'s client and metrics URLs. \
         Members of a Raft group omit the metrics marked as standalone. An API server with the \
         built-in store also exports those about the disk, MVCC, leases and Raft."
    {
        Gauge etcd_cluster_version(&["cluster_version"])
            "Always 1; the label is the cluster version.";
        Gauge etcd_debugging_auth_revision "Revision of the users and roles.";
        Counter etcd_debugging_lease_granted_total "Leases granted.";
        Gauge etcd_debugging_lease_held "Active leases.";
        Counter etcd_debugging_lease_renewed_total "Leases renewed.";
        Gauge etcd_debugging_mvcc_compact_revision "Revision of the last compaction.";
        Gauge etcd_debugging_mvcc_current_revision "The current revision.";
        Gauge etcd_debugging_mvcc_db_total_size_in_bytes "Memory used by live data and history.";
        Counter etcd_debugging_mvcc_delete_total "Delete operations.";
        Gauge etcd_debugging_mvcc_keys_total "Keys, including history.";
        Counter etcd_debugging_mvcc_put_total "Put operations.";
        Counter etcd_debugging_mvcc_range_total "Range reads.";
        Counter etcd_debugging_mvcc_txn_total "Transactions with several operations.";
        Gauge etcd_debugging_mvcc_watcher_total "Active watches.";
        Histogram etcd_disk_backend_commit_duration_seconds
            "Latency of checkpoint and history fsyncs, which writes do not wait for.";
        Gauge etcd_disk_defrag_inflight "Whether defragmentation is active: always 0.";
        Histogram etcd_disk_wal_fsync_duration_seconds
            "Latency of log fsyncs, which writes wait for.";
        Gauge etcd_disk_wal_write_bytes_total "Bytes written to the log.";
        Gauge etcd_mvcc_db_total_size_in_bytes "Memory used by live data and history.";
        Gauge etcd_mvcc_db_total_size_in_use_in_bytes "Memory used by live data.";
        Counter etcd_mvcc_delete_total "Delete operations.";
        Counter etcd_mvcc_put_total "Put operations.";
        Counter etcd_mvcc_range_total "Range reads.";
        Counter etcd_mvcc_txn_total "Transactions with several operations.";
        Counter etcd_network_client_grpc_received_bytes_total
            "Bytes of gRPC messages received from clients.";
        Counter etcd_network_client_grpc_sent_bytes_total "Bytes of gRPC messages sent to clients.";
        Gauge etcd_server_has_leader "Whether there is a leader.";
        Counter etcd_server_health_failures "Failed health checks.";
        Counter etcd_server_health_success "Successful health checks.";
        Counter etcd_server_heartbeat_send_failures_total
            "Heartbeats that failed to send. Standalone only: always 0.";
        Gauge etcd_server_id(&["server_id"]) "Always 1; the label is the member ID.";
        Gauge etcd_server_is_leader "Whether this member is the leader.";
        Gauge etcd_server_is_learner "Whether this member is a learner.";
        Counter etcd_server_leader_changes_seen_total
            "Leader changes seen. Standalone only: always 1.";
        Counter etcd_server_learner_promote_successes
            "Learners promoted. Standalone only: always 0.";
        Gauge etcd_server_proposals_applied_total "Index of the last applied entry.";
        Gauge etcd_server_proposals_committed_total "Index of the last committed entry.";
        Counter etcd_server_proposals_failed_total "Failed writes.";
        Gauge etcd_server_proposals_pending "Writes in progress.";
        Gauge etcd_server_quota_backend_bytes "Storage quota in bytes.";
        Counter etcd_server_read_indexes_failed_total
            "Reads that found no leader. Standalone only: always 0.";
        Counter etcd_server_slow_read_indexes_total
            "Reads that waited for a leader. Standalone only: always 0.";
        Gauge etcd_server_snapshot_apply_in_progress_total
            "Whether a snapshot is being applied. Standalone only: always 0.";
        Gauge etcd_server_version(&["server_version"])
            "Always 1; the label is the etcd version that knarr reports.";
        Counter grpc_server_handled_total(RPC_RESULT) "RPCs completed, by status code.";
        Histogram grpc_server_handling_seconds(RPC)
            "RPC latency in seconds. Only with `--metrics extensive`.";
        Counter grpc_server_msg_received_total(RPC) "gRPC messages received.";
        Counter grpc_server_msg_sent_total(RPC) "gRPC messages sent.";
        Counter grpc_server_started_total(RPC) "RPCs started.";
        Gauge knarr_group_entries_behind
            "Committed entries that this member has not applied. Only in a Raft group.";
        Gauge knarr_group_follower_lag_limit_seconds
            "Lag above which a follower is reported as late. Only in a Raft group.";
        Gauge os_fd_limit "Limit on open file descriptors.";
        Gauge os_fd_used "Open file descriptors.";
    }

    mod replication "Replication"
        "`/metrics` of both the API server and the etcd API, on members of a [Raft \
         group](../operate/high-availability.md)."
    {
        Gauge knarr_group_checked_revision
            "Revision of the last state hash of the corruption check.";
        Gauge knarr_group_corrupt "Whether this member's state hash differs from the majority's.";
        Gauge knarr_group_corrupt_alarms "Members with a corruption alarm.";
        Gauge knarr_group_log_bytes "Memory used by the Raft log.";
        Gauge knarr_group_lag_seconds
            "Seconds since this member was last in sync with the leader; absent until then.";
    }

    mod leader "Leader election"
        "`/metrics` of the controller manager and the scheduler."
    {
        Gauge leader_election_master_status(&["name"])
            "Whether this process holds the leader election Lease.";
    }

    mod controllers "Controller manager"
        "`/metrics` on port 10257 of the leader."
    {
        Histogram cronjob_controller_job_creation_skew_duration_seconds [CRON_JOB_SKEW]
            "Time from when a CronJob was due until its Job was created.";
        Counter job_controller_job_pods_finished_total(&["completion_mode", "result"])
            "Finished Pods that were counted in the status of their Job.";
        Histogram job_controller_job_sync_duration_seconds(JOB_SYNC) [JOB_SYNC]
            "Latency of the writes of a Job's reconcile.";
        Counter job_controller_job_syncs_total(JOB_SYNC) "Reconciles of Jobs that wrote something.";
        Counter job_controller_jobs_finished_total(&["completion_mode", "reason", "result"])
            "Jobs that finished.";
        Counter node_collector_evictions_total(&["zone"])
            "Nodes that got a `NoExecute` taint because they were not ready.";
        Counter workqueue_adds_total(&["name"]) "Keys added to the work queue, by controller.";
        Gauge workqueue_depth(&["name"]) "Current depth of the work queue, by controller.";
        Histogram workqueue_queue_duration_seconds(&["name"]) [QUEUE]
            "Time that a key waited in the work queue.";
    }

    mod scheduler "Scheduler"
        "`/metrics` on port 10259 of the leader."
    {
        Gauge scheduler_pending_pods(&["queue"]) "Number of pending Pods, by queue.";
        Histogram scheduler_pod_scheduling_attempts [ATTEMPTS] "Attempts until a Pod was bound.";
        Histogram scheduler_pod_scheduling_sli_duration_seconds(&["attempts"]) [POD_SCHEDULING]
            "Time from a Pod's first scheduling attempt until it was bound.";
        Counter scheduler_preemption_attempts_total
            "Attempts that found no node, after which preemption is considered.";
        Histogram scheduler_preemption_victims [VICTIMS] "Pods selected for one preemption.";
        Counter scheduler_queue_incoming_pods_total(&["event", "queue"])
            "Pods added to a scheduling queue, by event and queue.";
        Counter scheduler_schedule_attempts_total(&["profile", "result"])
            "Attempts to schedule Pods, by result.";
        Histogram scheduler_scheduling_algorithm_duration_seconds [MILLISECONDS]
            "Latency of the search for a node.";
        Histogram scheduler_scheduling_attempt_duration_seconds(&["profile", "result"])
            [MILLISECONDS] "Latency of an attempt, including the binding.";
    }

    mod kubelet "kubelet"
        "`/metrics` on port 10250."
    {
        Gauge kubelet_active_pods(&["static"]) "Pods of the node that have not terminated.";
        Gauge knarr_volume_standby_age_seconds(&["persistentvolume"])
            "Age of a standby copy on this node; `+Inf` until the first is complete.";
        Counter kubelet_admission_rejections_total(&["reason"]) "Pods that the kubelet rejected.";
        Counter kubelet_certificate_manager_client_expiration_renew_errors
            "Failed renewals of the client certificate.";
        Gauge kubelet_certificate_manager_client_ttl_seconds
            "Remaining lifetime of the client certificate.";
        Gauge kubelet_certificate_manager_server_ttl_seconds
            "Remaining lifetime of the serving certificate.";
        Histogram kubelet_cgroup_manager_duration_seconds(OPERATION) [DEFAULT]
            "Latency of updates to the cgroups of the QoS classes.";
        Gauge kubelet_container_log_filesystem_used_bytes(&["container", "namespace", "pod", "uid"])
            "Disk space used by the container's logs.";
        Gauge kubelet_desired_pods(&["static"]) "Pods that are assigned to the node.";
        Counter kubelet_evictions(&["eviction_signal"]) "Pods evicted because of node pressure.";
        Gauge kubelet_node_name(&["node"]) "Always 1; the label is the node's name.";
        Histogram kubelet_pleg_relist_duration_seconds [DEFAULT]
            "Latency of listing all containers. Only with an external runtime.";
        Histogram kubelet_pleg_relist_interval_seconds [DEFAULT]
            "Time between two such lists. Only with an external runtime.";
        Histogram kubelet_pod_start_duration_seconds [POD_START]
            "Time from when the kubelet first saw a Pod until it ran.";
        Histogram kubelet_pod_start_sli_duration_seconds [POD_START]
            "Time from a stateless Pod's creation until it ran, without pulls and init containers.";
        Histogram kubelet_pod_start_total_duration_seconds [POD_START]
            "Time from a Pod's creation until all its containers ran.";
        Histogram kubelet_pod_worker_duration_seconds(OPERATION) [DEFAULT]
            "Latency of one sync of a Pod.";
        Gauge kubelet_running_containers(&["container_state"]) "Running containers.";
        Gauge kubelet_running_pods "Running Pods.";
        Histogram kubelet_runtime_operations_duration_seconds(OPERATION) [RUNTIME]
            "Latency of calls to the container runtime.";
        Counter kubelet_runtime_operations_errors_total(OPERATION)
            "Failed calls to the container runtime.";
        Counter kubelet_runtime_operations_total(OPERATION) "Calls to the container runtime.";
        Counter kubelet_server_expiration_renew_errors
            "Failed renewals of the serving certificate.";
        Counter kubelet_started_containers_errors_total(&["code", "container_type"])
            "Failed attempts to create and start a container.";
        Counter kubelet_started_containers_total(&["container_type"])
            "Attempts to create and start a container.";
        Counter kubelet_started_pods_errors_total "Failed attempts to create a Pod sandbox.";
        Counter kubelet_started_pods_total "Attempts to create a Pod sandbox.";
        Counter kubelet_terminated_containers_total(&["container_type", "exit_code", "reason"])
            "Container terminations reported in the status of a Pod.";
        Gauge kubelet_volume_stats_available_bytes(CLAIM)
            "Available space of the volume's file system.";
        Gauge kubelet_volume_stats_capacity_bytes(CLAIM) "Size of the volume's file system.";
        Gauge kubelet_volume_stats_inodes(CLAIM) "Inodes of the volume's file system.";
        Gauge kubelet_volume_stats_inodes_free(CLAIM) "Free inodes of the volume's file system.";
        Gauge kubelet_volume_stats_inodes_used(CLAIM) "Inodes used by the volume.";
        Gauge kubelet_volume_stats_used_bytes(CLAIM) "Space used by the volume.";
        Gauge kubelet_working_pods(&["config", "lifecycle", "static"])
            "Pods that are assigned to the node, by the state of their worker.";
        Histogram storage_operation_duration_seconds(STORAGE) [STORAGE]
            "Latency of mounting a CSI volume, or all other volumes of a Pod (`N/A`).";
        Gauge volume_manager_total_volumes(&["plugin_name", "state"])
            "Volumes that Pods want, and those that are ready. The plugin of a claim is `N/A`.";
    }

    mod resource "kubelet: resource metrics"
        "`/metrics/resource` on port 10250."
    {
        Counter container_cpu_usage_seconds_total(CONTAINER) "CPU time used by the container.";
        Gauge container_memory_working_set_bytes(CONTAINER)
            "Memory usage of the container, minus inactive file pages.";
        Gauge container_start_time_seconds(CONTAINER)
            "Container start time, in seconds since the Unix epoch.";
        Gauge container_swap_usage_bytes(CONTAINER) "Swap used by the container.";
        Counter node_cpu_usage_seconds_total "Busy time of all CPUs of the node.";
        Gauge node_memory_working_set_bytes "Memory of the node, minus available memory.";
        Gauge node_swap_usage_bytes "Swap used on the node.";
        Counter pod_cpu_usage_seconds_total(&["namespace", "pod"]) "CPU time used by the Pod.";
        Gauge pod_memory_working_set_bytes(&["namespace", "pod"])
            "Memory usage of the Pod, minus inactive file pages.";
        Gauge pod_swap_usage_bytes(&["namespace", "pod"]) "Swap used by the Pod.";
        Gauge resource_scrape_error "Always 0.";
    }

    mod cadvisor "kubelet: cAdvisor metrics"
        "`/metrics/cadvisor` on port 10250. Samples for a whole Pod, the QoS cgroups and the node \
         (`id=\"/\"`) have empty `container`, `image` and `name` labels. Network samples of a Pod \
         have the image `pause`. Disk I/O and pressure metrics exist only where the cgroup reports \
         them."
    {
        Gauge cadvisor_version_info(&["kernelVersion", "osVersion"])
            "Always 1; the labels are the versions of the kernel and the operating system.";
        Counter container_cpu_cfs_periods_total(CGROUP) "Elapsed CFS enforcement periods.";
        Counter container_cpu_cfs_throttled_periods_total(CGROUP)
            "CFS periods in which the cgroup was throttled.";
        Counter container_cpu_cfs_throttled_seconds_total(CGROUP)
            "Time for which the cgroup was throttled.";
        Counter container_cpu_system_seconds_total(CGROUP) "CPU time in kernel mode.";
        Counter container_cpu_usage_seconds_total(CGROUP_CPU) "CPU time, summed over all CPUs.";
        Counter container_cpu_user_seconds_total(CGROUP) "CPU time in user mode.";
        Gauge container_file_descriptors(CGROUP) "Open file descriptors of the container.";
        Gauge container_fs_limit_bytes(CGROUP_DISK)
            "Size of the node's file systems for Pods and for images.";
        Counter container_fs_reads_bytes_total(CGROUP_DISK) "Bytes read from block devices.";
        Counter container_fs_reads_total(CGROUP_DISK) "Read operations on block devices.";
        Gauge container_fs_usage_bytes(CGROUP_DISK)
            "Used space of the node's file systems for Pods and for images.";
        Counter container_fs_writes_bytes_total(CGROUP_DISK) "Bytes written to block devices.";
        Counter container_fs_writes_total(CGROUP_DISK) "Write operations on block devices.";
        Gauge container_last_seen(CGROUP)
            "Time of the measurement, in seconds since the Unix epoch.";
        Gauge container_memory_cache(CGROUP) "Page cache in bytes.";
        Counter container_memory_failcnt(CGROUP) "Times that memory usage reached the limit.";
        Counter container_memory_failures_total(CGROUP_FAULT)
            "Page faults: all (pgfault) and major (pgmajfault).";
        Gauge container_memory_mapped_file(CGROUP) "Memory-mapped files in bytes.";
        Gauge container_memory_max_usage_bytes(CGROUP)
            "Peak memory usage. With cgroup v2 it needs Linux 5.19, and is 0 otherwise.";
        Gauge container_memory_rss(CGROUP) "Anonymous memory in bytes.";
        Gauge container_memory_swap(CGROUP) "Swap usage in bytes.";
        Gauge container_memory_usage_bytes(CGROUP) "All memory that counts against the limit.";
        Gauge container_memory_working_set_bytes(CGROUP) "Memory usage minus inactive file pages.";
        Counter container_network_receive_bytes_total(INTERFACE) "Bytes received by the Pod.";
        Counter container_network_receive_errors_total(INTERFACE) "Receive errors.";
        Counter container_network_receive_packets_dropped_total(INTERFACE)
            "Incoming packets dropped.";
        Counter container_network_receive_packets_total(INTERFACE) "Packets received by the Pod.";
        Counter container_network_transmit_bytes_total(INTERFACE) "Bytes sent by the Pod.";
        Counter container_network_transmit_errors_total(INTERFACE) "Transmit errors.";
        Counter container_network_transmit_packets_dropped_total(INTERFACE)
            "Outgoing packets dropped.";
        Counter container_network_transmit_packets_total(INTERFACE) "Packets sent by the Pod.";
        Counter container_oom_events_total(CGROUP) "Processes killed by the OOM killer.";
        Counter container_pressure_cpu_stalled_seconds_total(CGROUP)
            "Time in which all tasks waited for CPU (PSI full).";
        Counter container_pressure_cpu_waiting_seconds_total(CGROUP)
            "Time in which some tasks waited for CPU (PSI some).";
        Counter container_pressure_io_stalled_seconds_total(CGROUP)
            "Time in which all tasks waited for I/O (PSI full).";
        Counter container_pressure_io_waiting_seconds_total(CGROUP)
            "Time in which some tasks waited for I/O (PSI some).";
        Counter container_pressure_memory_stalled_seconds_total(CGROUP)
            "Time in which all tasks waited for memory (PSI full).";
        Counter container_pressure_memory_waiting_seconds_total(CGROUP)
            "Time in which some tasks waited for memory (PSI some).";
        Gauge container_processes(CGROUP) "Processes of the container.";
        Gauge container_sockets(CGROUP) "Open sockets of the container.";
        Gauge container_spec_cpu_period(CGROUP) "CFS period of the container in microseconds.";
        Gauge container_spec_cpu_quota(CGROUP)
            "CFS quota of the container in microseconds; absent without a CPU limit.";
        Gauge container_spec_cpu_shares(CGROUP) "CPU shares of the container.";
        Gauge container_spec_memory_limit_bytes(CGROUP) "Memory limit; 0 if there is none.";
        Gauge container_start_time_seconds(CGROUP)
            "Container start time, in seconds since the Unix epoch.";
        Gauge container_threads(CGROUP) "Threads in the cgroup.";
        Gauge machine_cpu_cores "Logical CPUs of the node.";
        Gauge machine_memory_bytes "Memory of the node.";
    }

    mod probes "kubelet: probe metrics"
        "`/metrics/probes` on port 10250."
    {
        Histogram prober_probe_duration_seconds(&["container", "namespace", "pod", "probe_type"])
            [DEFAULT] "Duration of the probes that did not fail.";
        Counter prober_probe_total(PROBE) "Probes run, by type and result.";
    }

    mod kube_proxy "kube-proxy"
        "`/metrics` on port 10249."
    {
        Histogram kubeproxy_network_programming_duration_seconds(&["ip_family"])
            [NETWORK_PROGRAMMING]
            "Time from the last-change-trigger-time of an EndpointSlice until its rules applied.";
        Histogram kubeproxy_sync_proxy_rules_duration_seconds(&["ip_family"]) [MILLISECONDS]
            "Latency of successful rule updates. One update serves both IP families.";
        Counter kubeproxy_sync_proxy_rules_endpoint_changes_total "EndpointSlice changes received.";
        Gauge kubeproxy_sync_proxy_rules_last_timestamp_seconds
            "Time of the last successful rule update, in seconds since the Unix epoch.";
        Counter kubeproxy_sync_proxy_rules_nftables_sync_failures_total "Failed rule updates.";
        Counter kubeproxy_sync_proxy_rules_service_changes_total "Service changes received.";
    }
}
