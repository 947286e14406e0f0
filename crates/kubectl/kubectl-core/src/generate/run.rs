//! `kubectl run`: a Pod with one container, and optionally a Service for it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use regex::Regex;

use super::{Generator, object};
use crate::cli::{DryRun, Invocation};
use crate::syntax::{Changes, labels, port, validate_env_name};
use crate::{Error, Result};

impl Invocation<'_> {
    /// Whether `run` or `debug` attaches to the container: `--attach`, or else `--stdin`.
    pub fn attaches(&self) -> bool {
        self.is_on(if self.is_set("attach") { "attach" } else { "stdin" })
    }
}

impl Generator<'_> {
    /// The Pod of `run`, and with `--expose` its Service.
    pub fn run(&self) -> Result<(Value, Option<Value>)> {
        self.check_run()?;

        let flags = self.flags;
        let name = self.flags.args[0].as_str();
        let selector =
            if flags.has("labels") { labels(flags.text("labels"))? } else { json!({"run": name}) };
        let annotations = Changes::parse_pairs(flags.list("annotations"), "annotations")?;
        let restart = match flags.text("restart") {
            "" if flags.is_on("stdin") => "OnFailure",
            "" => "Always",
            policy => policy,
        };

        let spec = json!({
            "containers": [self.container(name)?], "dnsPolicy": "ClusterFirst",
            "restartPolicy": restart,
        });
        let metadata = json!({"labels": selector, "annotations": annotations});
        let pod = object("v1", "Pod", name, json!({"metadata": metadata, "spec": spec}));
        let pod = self.finish(self.apply_overrides(pod)?)?;

        if !flags.is_on("expose") {
            return Ok((pod, None));
        }

        let port = port(flags.text("port"))?;
        let ports = json!([{"port": port, "protocol": "TCP", "targetPort": port}]);
        let metadata = json!({"labels": flags.has("labels").then_some(&selector)});
        let fields = json!({"metadata": metadata, "spec": {"selector": selector, "ports": ports}});
        Ok((pod, Some(self.finish(object("v1", "Service", name, fields))?)))
    }

    fn check_run(&self) -> Result<()> {
        let flags = self.flags;
        let refuse_if = |is_wrong: bool, problem: &str| match is_wrong {
            true => Err(flags.usage_error(problem)),
            false => Ok(()),
        };

        refuse_if(flags.args.is_empty(), "NAME is required for run")?;
        let problem = "--pod-running-timeout must be higher than zero";
        refuse_if(!flags.duration("pod-running-timeout").is_positive(), problem)?;

        let image = flags.text("image");
        Error::when(image.is_empty(), "--image is required")?;
        let problem = format!("Invalid image name {image:?}: invalid reference format");
        Error::when(!is_image_reference(image), &problem)?;

        let problem = "-i/--stdin is required for containers with -t/--tty=true";
        refuse_if(flags.is_on("tty") && !flags.is_on("stdin"), problem)?;
        let problem = "--port must be set when exposing a service";
        refuse_if(flags.is_on("expose") && !flags.has("port"), problem)?;

        let policy = flags.text("restart");
        let is_known = matches!(policy, "" | "Always" | "OnFailure" | "Never");
        refuse_if(!is_known, &format!("invalid restart policy: {policy}"))?;

        let problem = "--rm should only be used for attached containers";
        refuse_if(flags.is_on("rm") && !flags.attaches(), problem)?;
        let problem = "--dry-run=[server|client] can't be used with attached containers options \
                       (--attach, --stdin, or --tty)";
        refuse_if(flags.attaches() && flags.dry_run()? != DryRun::None, problem)?;

        let policy = flags.text("image-pull-policy");
        let is_known = matches!(policy, "" | "Always" | "IfNotPresent" | "Never");
        refuse_if(!is_known, &format!("invalid image pull policy: {policy}"))
    }

    fn container(&self, name: &str) -> Result<Value> {
        let flags = self.flags;
        let variable = |pair: &String| match pair.split_once('=') {
            Some((name, value)) if validate_env_name(name).is_ok() => {
                Ok(json!({"name": name, "value": value}))
            }
            _ => Err(Error::from(format!("invalid env: {pair}"))),
        };
        let env = flags.list("env").iter().map(variable).collect::<Result<Vec<_>>>()?;

        let mut container = json!({
            "name": name, "image": flags.text("image"), "env": env,
            "imagePullPolicy": flags.text("image-pull-policy"),
            "stdin": flags.is_on("stdin"), "tty": flags.is_on("tty"),
            "stdinOnce": flags.is_on("stdin") && !flags.is_on("leave-stdin-open"),
        });
        container[if flags.is_on("command") { "command" } else { "args" }] = json!(flags.args[1..]);

        if flags.is_on("privileged") {
            container["securityContext"] = json!({"privileged": true});
        }
        if flags.has("port") {
            container["ports"] = json!([{"containerPort": port(flags.text("port"))?}]);
        }
        Ok(container)
    }
}

/// The grammar of an image reference: `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`.
pub(super) fn is_image_reference(image: &str) -> bool {
    let label = "[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?";
    let host = format!(r"(?:{label}(?:\.{label})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?");
    let part = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let tag = "[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,127}";
    let digest = "[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}";
    let pattern = format!("^(?:{host}/)?{part}(?:/{part})*(?::{tag})?(?:@{digest})?$");
    Regex::new(&pattern).expect("the pattern is constant").is_match(image)
}
