//! Parses the labels and taints that a node registers with.

use knarr_api_core::names::{label_value, qualified_name};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::taint::Taint;
use knarr_pod_api_core::volume_transfers::SITE_LABEL;
use knarr_process::fatal::Fatal;

/// A label, `KEY=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label(pub String, pub String);

impl Label {
    /// The label with a node's site.
    pub fn site(name: &str) -> Result<Self, String> {
        Self::parse(&format!("{SITE_LABEL}={name}"))
    }

    /// Applies the kubelet's rules, so that NodeRestriction does not reject the node later.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        qualified_name(key).map_err(|why| format!("{key:?}: {why}"))?;
        label_value(value).map_err(|why| format!("{value:?}: {why}"))?;
        if knarr_apiserver_core::is_label_for_others(key) {
            return Err(format!(
                "a node may not set the label {key} on itself: use a prefix outside kubernetes.io \
                 and k8s.io, the prefix node.kubernetes.io/, or `kubectl label node`"
            ));
        }
        Ok(Self(key.to_owned(), value.to_owned()))
    }
}

/// Parses `KEY[=VALUE]:EFFECT`.
pub(crate) fn parse_taint(text: &str) -> Result<Taint, String> {
    let (rest, effect) = text.split_once(':').ok_or("must be KEY[=VALUE]:EFFECT")?;
    let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(format!(
            "invalid effect {effect:?}: expected NoSchedule, PreferNoSchedule or NoExecute"
        ));
    }
    qualified_name(key).map_err(|why| format!("{key:?}: {why}"))?;
    label_value(value).map_err(|why| format!("{value:?}: {why}"))?;
    Ok(Taint::new(key, value, effect))
}

/// Converts taints to API objects. Rejects two with the same key and effect.
pub fn taints(given: &[Taint]) -> Result<Vec<Value>, Fatal> {
    for (at, taint) in given.iter().enumerate() {
        let is_same = |other: &&Taint| (&other.key, &other.effect) == (&taint.key, &taint.effect);
        if given[..at].iter().any(|other| is_same(&other)) {
            return Err(Fatal(format!("--register-with-taints: duplicate taint {taint}")));
        }
    }
    let tree = |taint: &Taint| match &*taint.value {
        "" => json!({"key": taint.key, "effect": taint.effect}),
        value => json!({"key": taint.key, "value": value, "effect": taint.effect}),
    };
    Ok(given.iter().map(tree).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_labels_follow_kubelet_restrictions() {
        let label = |text: &str| Label::parse(text).map(|label| (label.0, label.1));
        let pair = |key: &str, value: &str| Ok((key.to_owned(), value.to_owned()));
        assert_eq!(label("disk=ssd"), pair("disk", "ssd"));
        assert_eq!(label("node.kubernetes.io/rack=7"), pair("node.kubernetes.io/rack", "7"));
        assert_eq!(label("example.org/x"), pair("example.org/x", ""));
        for bad in ["node-role.kubernetes.io/worker=", "x.k8s.io/a=b", "a b=c", "a=b c", "=x"] {
            assert!(label(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn node_taints_are_parsed_like_upstream() {
        let read = |text: &str| parse_taint(text).and_then(|t| taints(&[t]).map_err(|e| e.0));
        let taint = json!({"key": "gpu", "value": "yes", "effect": "NoSchedule"});
        assert_eq!(read("gpu=yes:NoSchedule"), Ok(vec![taint]));
        let taint = json!({"key": "gpu", "effect": "NoExecute"});
        assert_eq!(read("gpu:NoExecute"), Ok(vec![taint]));
        for bad in ["gpu", "gpu=yes", "gpu:Never", "gpu=a=b:NoExecute", ":NoExecute"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        let two = ["a=1:NoSchedule", "a=2:NoSchedule"].map(|t| parse_taint(t).expect("one"));
        assert!(taints(&two).is_err());
    }
}
