"""Jobs whose Pods restart, or are deleted by others."""

from datetime import datetime
from typing import Any

from client import wait_until

from .case import Case, Json, corner_case
from .views import pods, result, view_of


@view_of("Job")
def jobs(job: Json) -> Json:
    status = job["status"]
    counts = {field: status.get(field, 0) for field in ("active", "terminating", "failed")}
    reasons = {
        condition["type"]: condition["reason"]
        for condition in status.get("conditions", [])
        if condition["status"] == "True"
    }
    return {"pods": counts, **reasons}


@view_of("Pod")
def name_prefixes(pod: Json) -> Json:
    return {"generateName": pod["metadata"]["generateName"]}


def add_job(case: Case, node: str = "", name: str = "a", **spec: Any) -> None:
    case.create("Job", {"template": case.template(node, restartPolicy="Never"), **spec}, name)


def wait_for_replacement(case: Case, pod: Json) -> Json:
    case.wait_for_removal(pod)
    wait_until("the Pod is replaced", lambda: case.all("Pod"))
    return case.all("Pod")[0]


@corner_case
def job_pending_pod_deleted(case: Case) -> None:
    """With a failure policy a Job waits for a deleted Pod to fail, but this one has no kubelet."""
    rule = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    add_job(case, podFailurePolicy={"rules": [rule]})
    case.step("no node", jobs, pods)

    [pod] = case.all("Pod")
    case.delete("Pod", pod["metadata"]["name"])
    wait_for_replacement(case, pod)
    case.step("Pod deleted", jobs, pods)


@corner_case
def job_pending_pod_evicted(case: Case) -> None:
    add_job(case, podReplacementPolicy="Failed")
    case.step("no node", jobs, pods)

    [pod] = case.all("Pod")
    code = case.evict(pod["metadata"]["name"])
    wait_for_replacement(case, pod)
    case.step("Pod evicted", jobs, pods, result("Eviction", code=code))


@corner_case
def job_init_restarts(case: Case) -> None:
    """Only an init container's restart count changes."""
    container = {"name": "init", "image": "v1"}
    # Without a scheduler the Pod stays Pending, and only this case writes its status.
    spec = case.template(
        restartPolicy="OnFailure", initContainers=[container], schedulerName="none"
    )
    case.create("Job", {"backoffLimit": 2, "template": spec})
    case.step("created", jobs)

    name = case.all("Pod")[0]["metadata"]["name"]
    state = {"waiting": {"reason": "CrashLoopBackOff"}}
    for count in 1, 2:
        status = {**container, "imageID": "", "ready": False, "restartCount": count, "state": state}
        case.patch("Pod", name, "/status", status={"initContainerStatuses": [status]})
        case.step(f"restart {count}", jobs)


@corner_case
def job_backoff_after_delete(case: Case) -> None:
    """A failed Pod is deleted during the back-off. A slow machine can only lengthen that."""
    case.add_node()
    add_job(case, "n")
    [pod] = case.wait_for_running_pods(1)
    name = pod["metadata"]["name"]

    case.cluster.set_status(pod, "Failed", exit_code=1)
    case.wait_for_phase("Pod", name, "Failed")
    [container] = case.field("Pod", name, "status", "containerStatuses")
    failed_at = datetime.fromisoformat(container["state"]["terminated"]["finishedAt"])

    case.force_delete_pod(name)
    replacement = wait_for_replacement(case, pod)
    replaced_at = datetime.fromisoformat(replacement["metadata"]["creationTimestamp"])

    seconds = (replaced_at - failed_at).total_seconds()
    case.step("replaced", jobs, pods, result("Back-off", at_least_10_seconds=seconds >= 10))


@corner_case
def job_resumed_at_once(case: Case) -> None:
    """If the terminating Pods counted as failures, the back-off would outlast the test."""
    case.add_node()
    case.block_deletions()
    add_job(case, "n", parallelism=6, completions=6)
    case.wait_for_running_pods(6)
    case.step("running", jobs, pods)

    case.set_spec("Job", suspend=True)
    case.step("suspended", jobs, pods)

    case.set_spec("Job", suspend=False)
    case.step("resumed", jobs, pods)


@corner_case
def job_long_name(case: Case) -> None:
    add_job(case, name="j" * 60, completions=2, parallelism=2, completionMode="Indexed")
    case.step("created", name_prefixes)


@corner_case
def job_same_name(case: Case) -> None:
    """A Job is created again while the Pod of the deleted one still exists."""
    add_job(case)
    case.step("created", jobs, pods)

    [pod] = case.all("Pod")
    case.delete("Job")
    add_job(case)
    wait_for_replacement(case, pod)
    case.step("created again", jobs, pods)
