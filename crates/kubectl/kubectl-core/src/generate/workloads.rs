//! `create deployment`, `create job` and `create cronjob`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use super::{Generator, object};
use crate::tree::{go_type, group_kind, map_at};
use crate::{Error, Result};

/// The characters of upstream's random suffixes.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

impl Generator<'_> {
    /// The arguments after the name.
    fn command(&self) -> &[String] {
        &self.flags.args[1..]
    }

    pub(super) fn deployment(&self, name: &str) -> Result<Value> {
        let images = self.flags.list("image");
        let problem = "cannot specify multiple --image options and command";
        Error::when(images.len() > 1 && !self.command().is_empty(), problem)?;

        let container = |(index, image): (u64, &String)| {
            let name = container_name(image, self.seed.wrapping_add(index));
            json!({"name": name, "image": image, "command": self.command()})
        };
        let mut containers: Vec<Value> = (0..).zip(images).map(container).collect();
        if let (Some(first), port @ 0..) = (containers.first_mut(), self.flags.integer("port")) {
            first["ports"] = json!([{"containerPort": port}]);
        }

        let labels = json!({"app": name});
        let spec = json!({
            "replicas": self.flags.integer("replicas"), "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
        });
        Ok(object(
            "apps/v1",
            "Deployment",
            name,
            json!({"metadata": {"labels": labels}, "spec": spec}),
        ))
    }

    fn job_spec(&self, name: &str, restart_policy: &str) -> Value {
        let container =
            json!({"name": name, "image": self.flags.text("image"), "command": self.command()});
        json!({"template": {"spec": {"containers": [container], "restartPolicy": restart_policy}}})
    }

    fn check_job_source(&self) -> Result<()> {
        let has_from = self.flags.has("from");
        Error::when(
            self.flags.has("image") == has_from,
            "either --image or --from must be specified",
        )?;
        Error::when(has_from && !self.command().is_empty(), "cannot specify --from and command")
    }

    pub(super) fn job(&self, name: &str) -> Result<Value> {
        self.check_job_source()?;
        Error::when(self.flags.has("from"), "the CronJob of --from has not been read")?;
        Ok(object("batch/v1", "Job", name, json!({"spec": self.job_spec(name, "Never")})))
    }

    /// The Job of `create job --from`, given the object that the flag names.
    pub fn job_from(&self, cron_job: &Value) -> Result<Value> {
        let name = self.name()?;
        self.check_job_source()?;
        let problem = format!("unknown object type {}", go_type(cron_job));
        Error::when(group_kind(cron_job) != ("batch", "CronJob"), &problem)?;

        let owner = &cron_job["metadata"];
        let template = &cron_job["spec"]["jobTemplate"];
        let owner_reference = json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "name": owner["name"],
            "uid": owner["uid"], "controller": true,
        });
        let metadata = json!({
            "labels": template["metadata"]["labels"],
            "annotations": template["metadata"]["annotations"],
            "ownerReferences": [owner_reference],
        });

        let mut job = object(
            "batch/v1",
            "Job",
            name,
            json!({"metadata": metadata, "spec": template["spec"]}),
        );
        let annotations = map_at(&mut job, "/metadata/annotations");
        annotations.entry("cronjob.kubernetes.io/instantiate").or_insert("manual".into());
        self.finish(job)
    }

    pub(super) fn cron_job(&self, name: &str) -> Value {
        let restart =
            if self.flags.has("restart") { self.flags.text("restart") } else { "OnFailure" };
        let template = json!({"metadata": {"name": name}, "spec": self.job_spec(name, restart)});
        let spec = json!({"schedule": self.flags.text("schedule"), "jobTemplate": template});
        object("batch/v1", "CronJob", name, json!({"spec": spec}))
    }
}

/// A container name from the image's last path element, with a random suffix if it was sanitized.
fn container_name(image: &str, seed: u64) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split([':', '@']).next().unwrap_or(last);
    if !name.contains(['_', '.']) {
        return name.to_string();
    }
    let digit = |place: u32| {
        let base = ALPHABET.len() as u64;
        char::from(ALPHABET[(seed / base.pow(place) % base) as usize])
    };
    format!("{}-{}", name.replace(['_', '.'], "-"), (0..5).map(digit).collect::<String>())
}
