//! A user with limited permissions must not be able to escalate them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_e2e::{Machine, alone};
use knarr_pki::{Identity, new_request};

use crate::attacker::Attacker;
use crate::manifests::busybox;

const NOT_HELD: &str = "is attempting to grant RBAC permissions not currently held";

/// Grants a service account a cluster-wide permission.
fn grant(machine: &Machine, account: &str, verbs: &str, resources: &str) {
    let role = format!("create clusterrole {account} --verb={verbs} --resource={resources}");
    machine.kubectl(&role);
    let to = format!("--clusterrole={account} --serviceaccount=default:{account}");
    machine.kubectl(&format!("create clusterrolebinding {account} {to}"));
}

/// Roles that grant more than their author has.
fn escalation(machine: &Machine) {
    let binder = Attacker::account(machine, "binder");
    grant(machine, "binder", "create", "clusterrolebindings");
    let coup = "create clusterrolebinding coup --clusterrole=cluster-admin";
    binder.may_not(&format!("{coup} --serviceaccount=default:binder"), NOT_HELD);

    let writer = Attacker::account(machine, "writer");
    grant(machine, "writer", "create,get,patch", "roles,rolebindings");
    writer.may_not("create role thief --verb=get --resource=secrets", NOT_HELD);
    writer.may("create role same --verb=get --resource=roles");
    let binding = "create rolebinding thief --clusterrole=edit --serviceaccount=default:writer";
    writer.may_not(binding, NOT_HELD);
    let wildcard_rules = r#"{"rules":[{"verbs":["*"],"apiGroups":["*"],"resources":["*"]}]}"#;
    writer.may_not(&format!("patch role same --type=merge -p {wildcard_rules}"), NOT_HELD);
}

fn request(name: &str, groups: &[&str]) -> String {
    let groups = groups.iter().map(|group| (*group).to_owned()).collect();
    let identity = Identity { name: "jane".into(), groups, ..Identity::default() };
    let (_, request) = new_request(&identity).unwrap();
    serde_json::json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": name},
        "spec": {"request": STANDARD.encode(request),
            "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]},
    })
    .to_string()
}

/// Certificates that would claim more than the requester is.
fn certificates(machine: &Machine) {
    let approver = Attacker::account(machine, "approver");
    let resources = "certificatesigningrequests,certificatesigningrequests/approval";
    grant(machine, "approver", "create,get,list,update,patch", resources);
    let why = "signer with system:masters group is not allowed";
    approver.may_not_send("create -f -", &request("masters", &["system:masters"]), why);
    approver.tries("create -f -", &request("devs", &["devs"])).success();
    let why = "user not permitted to approve requests with signerName";
    approver.may_not("certificate approve devs", why);
    machine.kubectl("certificate approve devs");
    machine.wait("csr/devs", "jsonpath={.status.certificate}");
}

/// Impersonated requests get the impersonated user's permissions, on every route.
fn impersonation(machine: &Machine) {
    let admin = Attacker::holding(machine, machine.kubeconfig());
    let whoami = admin.may("auth whoami --as=nobody --as-group=devs -o json");
    assert!(whoami.contains("\"nobody\"") && whoami.contains("\"devs\""), "{whoami}");
    admin.may_not("get secrets -A --as=nobody", "User \"nobody\" cannot list resource \"secrets\"");

    machine.apply(&busybox("here", "echo hello; sleep 3600"));
    machine.wait("pod/here", "condition=Ready");
    for args in [
        "logs here",
        "exec here -- true",
        "attach here",
        "get --raw /api/v1/nodes/node-1/proxy/metrics",
    ] {
        admin.may_not(&format!("--as=nobody {args}"), "User \"nobody\" cannot");
    }
    let watch = "get secrets --watch --as=nobody";
    admin.may_not(watch, "User \"nobody\" cannot");

    let reader = Attacker::account(machine, "reader");
    reader.may_not("get pods --as=system:admin", "cannot impersonate-on:user-info:list");
}

/// Pods that name a missing class, or set their own priority.
fn classes(machine: &Machine) {
    let admin = Attacker::holding(machine, machine.kubeconfig());
    let pod = |field: &str| busybox("odd", "true").replace("spec:", &format!("spec:\n  {field}"));
    let why = "pod rejected: RuntimeClass \"none\" not found";
    admin.may_not_send("create -f -", &pod("runtimeClassName: none"), why);
    let why = "the integer value of priority (5) must not be provided in pod spec";
    admin.may_not_send("create -f -", &pod("priority: 5"), why);
    admin.may("create priorityclass one --value=1 --global-default=true");
    let why = "PriorityClass one is already marked as default. Only one default can exist";
    admin.may_not("create priorityclass two --value=2 --global-default=true", why);
}

#[test]
fn user_cannot_escalate_privileges() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.wait("serviceaccount/default", "create");
        escalation(machine);
        certificates(machine);
        impersonation(machine);
        classes(machine);
    });
}
