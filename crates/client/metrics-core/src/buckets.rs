//! Upstream's histogram buckets, most in seconds. Alerts and recording rules name their bounds.

pub(crate) const DEFAULT: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1., 2.5, 5., 10.];
pub(crate) const REQUEST: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1., 1.25, 1.5, 2., 3., 4., 5., 6., 8., 10., 15.,
    20., 30., 45., 60.,
];
pub(crate) const REQUEST_SLI: &[f64] = REQUEST.split_at(2).1;
pub(crate) const CLIENT: &[f64] = &[0.005, 0.025, 0.1, 0.25, 0.5, 1., 2., 4., 8., 15., 30., 60.];
pub(crate) const EXPIRATION: &[f64] = &[
    0.,
    1800.,
    3600.,
    7200.,
    21600.,
    43200.,
    86400.,
    172_800.,
    345_600.,
    604_800.,
    2_592_000.,
    7_776_000.,
    15_552_000.,
    31_104_000.,
];
pub(crate) const QUEUE: &[f64] = &[1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 0.001, 0.01, 0.1, 1., 10.];
pub(crate) const POD_START: &[f64] = &[
    0.5, 1., 2., 3., 4., 5., 6., 8., 10., 20., 30., 45., 60., 120., 180., 240., 300., 360., 480.,
    600., 900., 1200., 1800., 2700., 3600.,
];
pub(crate) const STORAGE: &[f64] =
    &[0.1, 0.25, 0.5, 1., 2.5, 5., 10., 15., 25., 50., 120., 300., 600.];
/// A subset of upstream's 80 buckets.
pub(crate) const NETWORK_PROGRAMMING: &[f64] =
    &[0.25, 0.5, 1., 2., 3., 4., 5., 10., 15., 20., 30., 45., 60., 120., 300.];
pub(crate) const MILLISECONDS: &[f64] = &exponential::<15>(0.001, 2.);
pub(crate) const POD_SCHEDULING: &[f64] = &exponential::<20>(0.01, 2.);
pub(crate) const RUNTIME: &[f64] = &exponential::<14>(0.005, 2.5);
pub(crate) const WEBHOOK: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1., 2.5, 10., 25.];
pub(crate) const RESPONSE_BYTES: &[f64] = &exponential::<7>(1000., 10.);
pub(crate) const ATTEMPTS: &[f64] = &exponential::<5>(1., 2.);
pub(crate) const VICTIMS: &[f64] = &exponential::<7>(1., 2.);
pub(crate) const CRON_JOB_SKEW: &[f64] = &exponential::<10>(1., 2.);
pub(crate) const JOB_SYNC: &[f64] = &exponential::<15>(0.004, 2.);
pub(crate) const DNS: &[f64] = &exponential::<16>(0.000_25, 2.);
/// CoreDNS has 8291, not 8191.
pub(crate) const DNS_BYTES: &[f64] =
    &[0., 100., 200., 300., 400., 511., 1023., 2047., 4095., 8291., 16e3, 32e3, 48e3, 64e3];

const fn exponential<const N: usize>(first: f64, factor: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut at = 1;
    while at < N {
        bounds[at] = bounds[at - 1] * factor;
        at += 1;
    }
    bounds
}
