//! Compares tables with upstream's printers (`pkg/printers/internalversion/printers.go`).

use knarr_api_core::{Catalog, KubernetesVersion};

use super::*;

fn table_of(kind: &Kind, objects: Vec<Value>) -> Value {
    table(kind, objects, TableOptions::new("meta.k8s.io/v1"), json!({}), Timestamp::UNIX_EPOCH)
}

fn rows(api_version: &str, kind: &str, objects: Vec<Value>) -> Value {
    table_of(Catalog::storable().kind(api_version, kind).expect(kind), objects)["rows"].take()
}

/// Checks the cells of `object` in the columns that `expected` names.
#[track_caller]
fn check(kind: &str, object: Value, expected: Value) {
    let (api_version, kind) = kind.rsplit_once('/').expect("a version and a kind");
    let table = table_of(Catalog::storable().kind(api_version, kind).expect(kind), [object].into());
    let names = items(&table, "/columnDefinitions").map(|column| text(column, "/name"));
    let cells = names.zip(items(&table, "/rows/0/cells").cloned());
    let cells: Value = cells.filter(|(name, _)| expected.get(name).is_some()).collect();
    assert_eq!(cells, expected, "{kind}");
}

/// A kind's columns in the notation of `upstream_columns.txt`.
fn column_line(kind: &Kind, features: Features) -> String {
    let options = TableOptions { features, ..TableOptions::new("meta.k8s.io/v1") };
    let table = table(kind, Vec::new(), options, json!({}), Timestamp::UNIX_EPOCH);
    let columns = items(&table, "/columnDefinitions").map(|column| {
        let [name, kind, format] = ["/name", "/type", "/format"].map(|it| text(column, it));
        let wide = if column["priority"] == 1 { "*" } else { "" };
        let shown = format!("{name}:{kind}#{format}").replace(":string", "");
        format!("{}{wide}", shown.trim_end_matches('#'))
    });
    format!("{} {}", kind.kind, columns.collect::<Vec<_>>().join(", "))
}

#[test]
fn every_listable_kind_has_upstream_columns() {
    for version in KubernetesVersion::ALL {
        let upstream = VersionedRow::of_version(include_str!("upstream_columns.txt"), version);
        let upstream: Vec<&str> = upstream.collect();

        let features = Features::ALL.at(version);
        for kind in Catalog::enabled(features).kinds().filter(|kind| kind.serves("list")) {
            let line = column_line(kind, features);
            assert!(upstream.contains(&line.as_str()), "not the columns of {version}: {line}");
        }
    }
}

#[test]
fn volume_and_claim_cells_match_upstream() {
    let metadata = json!({"deletionTimestamp": "2026-01-01T00:00:00Z",
        "annotations": {"volume.beta.kubernetes.io/storage-class": "old"}});
    let spec =
        json!({"accessModes": ["ReadWriteMany", "ReadWriteOnce"], "storageClassName": "new"});
    let object = json!({"metadata": metadata, "spec": spec, "status": {"phase": "Pending"}});

    let cells =
        |modes| json!({"Status": "Terminating", "Access Modes": modes, "StorageClass": "old"});
    check("v1/PersistentVolume", object.clone(), cells("RWO,RWX"));
    check("v1/PersistentVolumeClaim", object, cells(""));

    check(
        "v1/PersistentVolumeClaim",
        json!({"spec": {"volumeName": "v"},
            "status": {"phase": "Bound", "accessModes": ["ReadOnlyMany"]}}),
        json!({"Status": "Bound", "Capacity": "0", "Access Modes": "ROX"}),
    );
}

#[test]
fn storage_cells_match_upstream() {
    check(
        "storage.k8s.io/v1/StorageClass",
        json!({"metadata": {"name": "s",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}),
        json!({"Name": "s (default)", "AllowVolumeExpansion": false}),
    );
    check(
        "storage.k8s.io/v1/VolumeAttachment",
        json!({"spec": {"attacher": "a", "nodeName": "n",
            "source": {"persistentVolumeName": "v"}}}),
        json!({"Attacher": "a", "PV": "v", "Node": "n", "Attached": false}),
    );

    check("storage.k8s.io/v1/CSINode", json!({"spec": {"drivers": [{}]}}), json!({"Drivers": 1}));
    check(
        "storage.k8s.io/v1/CSIDriver",
        json!({"spec": {}}),
        json!({"AttachRequired": true, "TokenRequests": "<unset>", "Modes": "<none>"}),
    );
    check(
        "storage.k8s.io/v1/CSIDriver",
        json!({"spec": {"attachRequired": false, "volumeLifecycleModes": ["Persistent"],
            "tokenRequests": [{"audience": "a"}, {"audience": "b"}]}}),
        json!({"AttachRequired": false, "TokenRequests": "a,b", "Modes": "Persistent"}),
    );
}

#[test]
fn endpoint_and_service_cells_match_upstream() {
    check(
        "v1/Endpoints",
        json!({"subsets": [{"addresses": [{"ip": "2001:db8::1"}], "ports": [{"port": 80}]},
            {"addresses": [{"ip": "192.0.2.1"}]}]}),
        json!({"Endpoints": "[2001:db8::1]:80,192.0.2.1"}),
    );
    check(
        "v1/Endpoints",
        json!({"subsets": [{"addresses": [{"ip": "a"}, {"ip": "b"}],
            "ports": [{"port": 1}, {"port": 2}]}]}),
        json!({"Endpoints": "a:1,b:1,a:2 + 1 more..."}),
    );
    let not_ready = json!({"subsets": [{"notReadyAddresses": [{"ip": "a"}]}]});
    check("v1/Endpoints", not_ready, json!({"Endpoints": ""}));

    check(
        "discovery.k8s.io/v1/EndpointSlice",
        json!({"ports": [{"name": "a", "port": 1}, {"name": "b"}, {}]}),
        json!({"Ports": "1,b,*", "Endpoints": "<unset>"}),
    );

    check(
        "v1/Service",
        json!({"spec": {"type": "LoadBalancer", "externalIPs": ["1.1.1.1"],
                "selector": {"app": "a", "app.io/b": "b"}},
            "status": {"loadBalancer": {"ingress": [{"hostname": "h"}, {"ip": "2.2.2.2"}]}}}),
        json!({"External-IP": "2.2.2.2,h,1.1.1.1", "Selector": "app.io/b=b,app=a"}),
    );
}

#[test]
fn ingress_cells_match_upstream() {
    let rules = ["a", "", "b", "c", "d", "e"].map(|host| json!({"host": host}));
    let ingress = json!({"spec": {"rules": rules}});
    check("networking.k8s.io/v1/Ingress", ingress, json!({"Hosts": "a,b,c + 3 more..."}));
    check(
        "networking.k8s.io/v1/IngressClass",
        json!({"metadata": {"name": "c",
                "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
            "spec": {"parameters": {"apiGroup": "x.io", "kind": "P", "name": "p"}}}),
        json!({"Name": "c (default)", "Parameters": "P.x.io/p"}),
    );
}

#[test]
fn workload_cells_match_upstream() {
    let expressions = json!([{"key": "a", "operator": "In", "values": ["y", "x"]}]);
    check(
        "apps/v1/Deployment",
        json!({"spec": {"selector": {"matchLabels": {"b": "c"}, "matchExpressions": expressions}},
            "status": {"updatedReplicas": 2}}),
        json!({"Up-to-date": 2, "Available": 0, "Selector": "a in (x,y),b=c"}),
    );
    check(
        "apps/v1/ControllerRevision",
        json!({"revision": 3, "metadata": {"ownerReferences": [{"name": "other"},
            {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "a", "controller": true}]}}),
        json!({"Controller": "daemonset.apps/a", "Revision": 3}),
    );

    check(
        "v1/PodTemplate",
        json!({"template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}),
        json!({"Containers": "c", "Images": "i"}),
    );
    let cron_job = json!({"spec": {"suspend": false}});
    check("batch/v1/CronJob", cron_job, json!({"Suspend": "False", "Active": 0}));

    check(
        "autoscaling/v1/HorizontalPodAutoscaler",
        json!({"metadata": {},
            "spec": {"minReplicas": 1, "maxReplicas": 3, "targetCPUUtilizationPercentage": 80}}),
        json!({"Targets": "cpu: <unknown>/80%", "MinPods": "1", "MaxPods": 3}),
    );
    check(
        "policy/v1/PodDisruptionBudget",
        json!({"spec": {"minAvailable": 1}}),
        json!({"Min Available": "1", "Max Unavailable": "N/A"}),
    );
}

#[test]
fn cluster_cells_match_upstream() {
    check(
        "events.k8s.io/v1/Event",
        json!({"regarding": {"kind": "Node"}, "note": " n ", "reportingController": "a.io/b",
            "reportingInstance": "i", "deprecatedCount": 5, "series": {"count": 2}}),
        json!({"Object": "node", "Source": "a.io/b, i", "Message": "n", "Count": 2}),
    );

    check(
        "v1/Node",
        json!({"metadata": {"labels": {"kubernetes.io/role": "z", "node-role.kubernetes.io/a": "",
            "node-role.kubernetes.io/z": ""}}, "status": {"nodeInfo": {"architecture": "arm64"}}}),
        json!({"Roles": "a,z", "Kernel-Version": "<unknown> (arm64)"}),
    );

    check(
        "apiregistration.k8s.io/v1/APIService",
        json!({"status": {"conditions": [
            {"type": "Available", "status": "False", "reason": "MissingEndpoints"}]}}),
        json!({"Available": "False (MissingEndpoints)"}),
    );

    check(
        "certificates.k8s.io/v1/CertificateSigningRequest",
        json!({"status": {"conditions": [{"type": "Failed"}]}}),
        json!({"Condition": "Pending,Failed"}),
    );
    let quota = json!({"status": {"hard": {"count/a.b": "1"}}});
    check("v1/ResourceQuota", quota, json!({"Request": "count/a.b: 0/1", "Limit": ""}));
}

#[test]
fn admission_and_flow_control_cells_match_upstream() {
    check(
        "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy",
        json!({"spec": {"validations": [{}], "paramKind": {"apiVersion": "v1", "kind": "Secret"}}}),
        json!({"Validations": 1, "ParamKind": "v1/Secret"}),
    );

    let binding = "admissionregistration.k8s.io/v1/MutatingAdmissionPolicyBinding";
    check(binding, json!({"spec": {"paramRef": {"name": "p"}}}), json!({"ParamRef": "*/p"}));
    check(binding, json!({"spec": {}}), json!({"ParamRef": "<unset>"}));

    check(
        "flowcontrol.apiserver.k8s.io/v1/PriorityLevelConfiguration",
        json!({"spec": {"limited": {"nominalConcurrencyShares": 5}}}),
        json!({"NominalConcurrencyShares": 5, "Queues": "<none>"}),
    );
}

#[test]
fn flow_schemas_are_listed_by_precedence() {
    let schema = |precedence| json!({"spec": {"matchingPrecedence": precedence}});
    let rows = rows("flowcontrol.apiserver.k8s.io/v1", "FlowSchema", [9, 1].map(schema).into());
    assert_eq!(rows[0]["cells"], json!(["", "", 1, "<none>", "<unknown>", "?"]));
}

#[test]
fn only_terminated_pods_have_the_completed_row_condition() {
    let pod = |phase| json!({"status": {"phase": phase}});
    let rows = rows("v1", "Pod", ["Running", "Failed"].map(pod).into());
    assert_eq!(rows[0].get("conditions"), None);
    let failed = json!({"type": "Completed", "status": "True", "reason": "Failed",
        "message": "The pod failed."});
    assert_eq!(rows[1]["conditions"], json!([failed]));
}
