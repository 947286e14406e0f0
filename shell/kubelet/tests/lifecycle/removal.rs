//! The grace period of a Pod that leaves the API while it runs.

use super::*;

#[tokio::test]
async fn removed_pod_gets_its_own_grace_period_unless_it_was_force_deleted() {
    for (annotations, is_forced) in
        [(json!({}), true), (json!({"knarr.io/removed-by-restore": "true"}), false)]
    {
        let fixture = Fixture::new().await;
        let pod = json!({"metadata": {"name": "p", "annotations": annotations}, "spec": {
            "nodeName": "node", "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 3600,
            "containers": [{"name": "c", "image": "registry/i:1"}]}});
        fixture.client.create(PODS, "default", &pod).await.unwrap();
        fixture.wait_for_phase("p", "Running").await;

        let at_once = json!({"gracePeriodSeconds": 0});
        fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &at_once).await.unwrap();
        eventually!("the Pod is gone", fixture.runtime.state().sandboxes.is_empty());

        let grace = fixture.runtime.state().last_grace;
        assert_eq!(grace == Duration::from_secs(2), is_forced, "{grace:?}");
    }
}
