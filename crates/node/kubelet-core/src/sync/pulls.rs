//! Image pull decisions: use the local image, pull, or wait, with upstream's reasons and messages.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_typed_core::{Container, Pod, PodSpec};

use crate::pod::PodEvent;
use crate::sync::backoff::{delay_end, pull_again_at};
use crate::sync::pod_view::PodView;

/// How long a failed pull shows as `ErrImagePull`, before `ImagePullBackOff`.
const ERROR_REPORT_PERIOD: SignedDuration = SignedDuration::from_secs(2);
/// The poll interval for a missing image that may not be pulled; it may be imported.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(2);

/// The delay before a pull's first progress Event; it doubles each time.
const FIRST_PROGRESS: SignedDuration = SignedDuration::from_secs(10);
const LAST_PROGRESS: SignedDuration = SignedDuration::from_secs(60);

/// Whether a container's image can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageState {
    /// In the node's store.
    Present,
    /// Not in the node's store.
    Absent,
    /// The image cannot be looked up: (reason, message).
    Unusable(&'static str, String),
}

/// A pull of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The container that triggered the pull.
    pub name: String,
    /// The attempt number, counted from 0.
    pub attempt: u32,
    /// The state of the pull.
    pub outcome: PullOutcome,
    /// The number of consecutive failed pulls of the image.
    pub failures: u32,
    /// The error of the last failure.
    pub error: String,
}

/// The state of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullOutcome {
    /// In progress.
    Running,
    /// Succeeded.
    Done,
    /// It failed at that time.
    Failed(Timestamp),
}

/// The next step for an image.
pub(crate) enum Verdict {
    /// The container may start.
    Ready,
    /// Its state is unknown, or a pull is in progress.
    Unknown,
    /// Pull the image. On a retry, the container keeps this waiting state meanwhile.
    Pull(Option<Wait>),
    /// The container waits.
    Wait(Wait),
}

/// Why a container waits for its image.
pub(crate) struct Wait {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// When to check again without an event.
    pub(crate) again: Option<Timestamp>,
    /// The Events to record when this wait begins.
    pub(crate) events: Vec<PodEvent>,
    /// Distinguishes this wait from the previous one.
    pub(crate) event_key: String,
}

/// An image that a container needs to start.
pub(crate) struct NeededImage<'a> {
    /// As the Pod names it.
    pub(crate) reference: &'a str,
    policy: &'a str,
    /// With `imagePullPolicy: Always`, the container name and attempt that the pull is for. An
    /// image volume is pulled only once.
    run: Option<(&'a str, u32)>,
}

/// The images that a container needs for this attempt: its own, and those of its image volumes.
pub(crate) fn images<'a>(
    spec: &'a PodSpec,
    container: &'a Container,
    attempt: u32,
) -> impl Iterator<Item = NeededImage<'a>> {
    let container_image = NeededImage {
        reference: container.image.as_deref().unwrap_or_default(),
        policy: container.image_pull_policy.as_deref().unwrap_or("IfNotPresent"),
        run: Some((&container.name, attempt)),
    };

    let is_mounted = |name: &str| container.volume_mounts.iter().flatten().any(|m| m.name == name);
    let volumes = spec.volumes.iter().flatten().filter(move |volume| is_mounted(&volume.name));
    let images = volumes.filter_map(|volume| volume.image.as_ref()).map(|image| NeededImage {
        reference: image.reference.as_deref().unwrap_or_default(),
        policy: image.pull_policy.as_deref().unwrap_or("IfNotPresent"),
        run: None,
    });

    core::iter::once(container_image).chain(images)
}

/// Decides the next step for an image that a container needs.
pub(crate) fn next_step(view: &PodView<'_>, needed: &NeededImage<'_>) -> Verdict {
    let image = needed.reference;
    let Some(state) = view.observed.images.get(image) else { return Verdict::Unknown };

    let pull = view.observed.pulls.get(image);
    let was_pulled_for_run = pull.is_some_and(|pull| {
        // An image volume names no run, so any finished pull will do.
        let is_for_run = needed.run.is_none_or(|run| run == (pull.name.as_str(), pull.attempt));
        pull.outcome == PullOutcome::Done && is_for_run
    });

    match (state, needed.policy) {
        (ImageState::Unusable(reason, message), _) => {
            let event = PodEvent::warning("InspectFailed", message.clone());
            Verdict::Wait(wait(view, reason, message.clone(), event))
        }
        (ImageState::Present, policy) if policy != "Always" || was_pulled_for_run => Verdict::Ready,
        (ImageState::Absent, "Never") => {
            let text =
                format!("Container image {image:?} is not present with pull policy of Never");
            let event = PodEvent::warning("ErrImageNeverPull", text.clone());
            Verdict::Wait(wait(view, "ErrImageNeverPull", text, event))
        }
        // The image must be pulled.
        _ => match pull.map(|pull| (pull, &pull.outcome)) {
            Some((pull, PullOutcome::Running)) if pull.failures == 0 => Verdict::Unknown,
            Some((pull, PullOutcome::Running)) => Verdict::Wait(backed_off(image, pull, None)),
            Some((pull, PullOutcome::Failed(at))) => after_failed_pull(view, image, pull, *at),
            _ => Verdict::Pull(None),
        },
    }
}

fn wait(view: &PodView<'_>, reason: &'static str, message: String, event: PodEvent) -> Wait {
    let again = view.now.saturating_add(RECHECK_INTERVAL).ok();
    let events = [event, PodEvent::warning("Failed", format!("Error: {reason}"))].into();
    Wait { reason, event_key: message.clone(), message, again, events }
}

/// After a failed pull: `ErrImagePull`, then `ImagePullBackOff`, then another pull.
fn after_failed_pull(
    view: &PodView<'_>,
    image: &str,
    pull: &Pull,
    failed_at: Timestamp,
) -> Verdict {
    let report_until = delay_end(failed_at, ERROR_REPORT_PERIOD, view.now);
    if view.now < report_until {
        return Verdict::Wait(Wait {
            reason: "ErrImagePull",
            message: pull.error.clone(),
            again: Some(report_until),
            events: Vec::new(),
            event_key: String::new(),
        });
    }

    match pull_again_at(failed_at, pull.failures, view.now) {
        retry_at if view.now < retry_at => Verdict::Wait(backed_off(image, pull, Some(retry_at))),
        _ => Verdict::Pull(Some(backed_off(image, pull, None))),
    }
}

fn backed_off(image: &str, pull: &Pull, again: Option<Timestamp>) -> Wait {
    let text = format!("Back-off pulling image {image:?}");
    let message = format!("{text}: ErrImagePull: {}", pull.error);
    let failed = PodEvent::warning("Failed", "Error: ImagePullBackOff".to_owned());
    let events = [PodEvent::normal("BackOff", text), failed].into();
    let event_key = format!("{image} {}", pull.failures);
    Wait { reason: "ImagePullBackOff", message, again, events, event_key }
}

/// The Event for the start of a pull.
#[must_use]
pub fn begun(image: &str) -> PodEvent {
    PodEvent::normal("Pulling", format!("Pulling image {image:?}"))
}

/// The time from the start of a pull to its `times`th progress Event.
#[must_use]
pub fn progress_after(times: u32) -> SignedDuration {
    FIRST_PROGRESS.saturating_mul(1 << times.saturating_sub(1).min(4)).min(LAST_PROGRESS)
}

/// The progress Event for a slow pull. Sizes are in bytes.
#[must_use]
pub fn progress(image: &str, fetched: u64, total: u64) -> PodEvent {
    let text = format!("Pulling image {image:?}: {fetched} of {total} bytes");
    PodEvent::normal("PullProgress", text)
}

/// The Event for an image that is already present.
#[must_use]
pub fn present(image: &str) -> PodEvent {
    let text = "already present on machine and can be accessed by the pod";
    PodEvent::normal("Pulled", format!("Container image {image:?} {text}"))
}

/// The Events for a container's images that needed no pull. As upstream, the Event for an image
/// volume is about the Pod.
#[must_use]
pub fn already_present(
    pod: &Pod,
    container: &Container,
    attempt: u32,
    pulls: &BTreeMap<String, Pull>,
) -> Vec<PodEvent> {
    let event = |image: NeededImage<'_>| match (image.run, pulls.get(image.reference)) {
        (Some(run), Some(pull)) if run == (pull.name.as_str(), pull.attempt) => None,
        (Some((name, _)), _) => Some(present(image.reference).about(name)),
        (None, pull) => pull.is_none().then(|| present(image.reference)),
    };
    pod.spec.iter().flat_map(|spec| images(spec, container, attempt)).filter_map(event).collect()
}

/// The Event for a finished pull. `took` excludes queueing and `waited` includes it, both in
/// milliseconds; `size` is in bytes.
#[must_use]
pub fn done(image: &str, took: u64, waited: u64, size: u64) -> PodEvent {
    let took = duration(took);
    let waited = duration(waited);
    let text = format!(
        "Successfully pulled image {image:?} in {took} ({waited} including waiting). \
         Image size: {size} bytes."
    );
    PodEvent::normal("Pulled", text)
}

/// The Events for a failed pull.
#[must_use]
pub fn failed(image: &str, why: &str) -> [PodEvent; 2] {
    let text = format!("Failed to pull image {image:?}: {why}");
    [
        PodEvent::warning("Failed", text),
        PodEvent::warning("Failed", "Error: ErrImagePull".to_owned()),
    ]
}

/// Milliseconds as Go writes a duration.
pub(crate) fn duration(millis: u64) -> String {
    let minutes = millis / 60_000;
    let rest = millis % 60_000;
    let seconds = || {
        let fraction = format!("{:03}", rest % 1000);
        let fraction = fraction.trim_end_matches('0');
        let dot = if fraction.is_empty() { "" } else { "." };
        format!("{}{dot}{fraction}s", rest / 1000)
    };

    match (minutes, rest) {
        (0, 0) => "0s".to_string(),
        (0, 1..1000) => format!("{rest}ms"),
        (0, _) => seconds(),
        (minutes, _) if minutes < 60 => format!("{minutes}m{}", seconds()),
        (minutes, _) => format!("{}h{}m{}", minutes / 60, minutes % 60, seconds()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_progress_interval_doubles_up_to_a_minute() {
        let seconds = [1, 2, 3, 4, 5, u32::MAX].map(|times| progress_after(times).as_secs());
        assert_eq!(seconds, [10, 20, 40, 60, 60, 60]);
    }

    #[test]
    fn durations_are_formatted_like_go() {
        for (millis, text) in [
            (0, "0s"),
            (7, "7ms"),
            (1000, "1s"),
            (1230, "1.23s"),
            (62_005, "1m2.005s"),
            (3_600_000, "1h0m0s"),
        ] {
            assert_eq!(duration(millis), text);
        }
    }
}
