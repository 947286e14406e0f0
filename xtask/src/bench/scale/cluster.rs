//! A control plane with hollow nodes, and the loop that follows both while a measurement waits.

use std::time::{Duration, Instant};

use super::control_plane::ControlPlane;
use super::hollow::Hollow;
use super::load::Creator;
use super::options::Options;
use super::show;
use crate::bench::{Outcome, Site};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Cluster<'a> {
    pub(super) hollow: Hollow,
    pub(super) control_plane: ControlPlane<'a>,
    pub(super) nodes: usize,
    /// In MB; it includes servers that were killed.
    pub(super) server_peak_rss: f64,
    pub(super) hollow_peak_rss: f64,
}

/// CPU seconds.
#[derive(Clone, Copy, Default)]
pub(super) struct Cpu {
    pub(super) server: f64,
    pub(super) etcd: f64,
    pub(super) hollow: f64,
}

impl<'a> Cluster<'a> {
    pub(super) fn start(site: &'a Site, options: &Options, nodes: usize) -> Outcome<Self> {
        let control_plane = match options.uses_etcd {
            true if options.is_upstream => ControlPlane::upstream(site)?,
            true => ControlPlane::on_etcd(site)?,
            false => ControlPlane::embedded(site)?,
        };
        let hollow = Hollow::start(site, &control_plane, options, nodes)?;
        Ok(Self { hollow, control_plane, nodes, server_peak_rss: 0.0, hollow_peak_rss: 0.0 })
    }

    /// The CPU time that was used after `before`.
    pub(super) fn cpu_since(&self, before: Cpu) -> Outcome<Cpu> {
        Ok(Cpu {
            server: self.control_plane.cpu()? - before.server,
            etcd: self.control_plane.etcd_cpu()? - before.etcd,
            hollow: self.hollow.cpu()? - before.hollow,
        })
    }

    /// Follows the reports until `is_done` holds, and returns whether it did by the deadline.
    pub(super) fn poll_until(
        &mut self,
        step: &str,
        deadline: Instant,
        mut is_done: impl FnMut(&Self) -> Outcome<bool>,
    ) -> Outcome<bool> {
        let started = Instant::now();
        let mut last_printed = Instant::now();
        while !is_done(self)? {
            if Instant::now() > deadline {
                return Ok(false);
            }

            self.hollow.poll()?;
            self.hollow_peak_rss = self.hollow.peak_memory()?;
            self.server_peak_rss = self.server_peak_rss.max(self.control_plane.peak_memory()?);

            if last_printed.elapsed() >= PROGRESS_INTERVAL {
                last_printed = Instant::now();
                eprintln!("{step} {} s: {}", started.elapsed().as_secs(), self.progress()?);
            }
        }
        Ok(true)
    }

    /// Follows the reports for a time.
    pub(super) fn observe(&mut self, step: &str, duration: Duration) -> Outcome<()> {
        self.poll_until(step, Instant::now() + duration, |_| Ok(false)).map(drop)
    }

    /// Creates objects, and follows the reports until they exist and `is_done` holds.
    pub(super) fn create(
        &mut self,
        step: &str,
        objects: Vec<(String, String)>,
        deadline: Instant,
        is_done: impl Fn(&Hollow) -> bool,
    ) -> Outcome<()> {
        let mut creator = Creator::start(&self.control_plane.admin(), objects);
        if self.poll_until(
            step,
            deadline,
            |it| Ok(creator.is_finished()? && is_done(&it.hollow)),
        )? {
            return Ok(());
        }

        let nodes = self.hollow.sum(|it| it.nodes);
        let objects = creator.progress();
        Err(format!("time limit in {step}: {nodes} nodes, {objects}").into())
    }

    fn progress(&self) -> Outcome<String> {
        let hollow = &self.hollow;
        let cpu = self.cpu_since(Cpu::default())?;
        Ok(format!(
            "{} nodes, {} Pods Running, {} Services, {} watches, CPU {:.0} s (hollow {:.0} s), \
             peak RSS {:.0} MB (hollow {:.0} MB), Lease p50 {} p99 {} ms, {} errors{}",
            hollow.sum(|it| it.nodes),
            hollow.sum(|it| it.pods_running),
            hollow.min(|it| it.services),
            hollow.sum(|it| it.watches),
            cpu.server,
            cpu.hollow,
            self.server_peak_rss,
            self.hollow_peak_rss,
            show(hollow.latencies.lease.percentile(50)),
            show(hollow.latencies.lease.percentile(99)),
            hollow.sum(|it| it.errors),
            hollow.last_error().map(|error| format!(" (last: {error})")).unwrap_or_default(),
        ))
    }
}
