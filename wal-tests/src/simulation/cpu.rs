//! Spreads concurrent simulations over the CPUs.

use std::os::fd::OwnedFd;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Pins this thread and its child processes to a CPU that no other simulation has reserved, if there
/// is one. The reservation lasts until the result is dropped.
///
/// A simulation stays on the CPU where it starts, so two could otherwise share one while another
/// is idle.
pub(crate) fn reserve() -> Option<OwnedFd> {
    let allowed = sched_getaffinity(None).ok()?;
    let (cpu, reservation) = (0..CpuSet::MAX_CPU)
        .filter(|cpu| allowed.is_set(*cpu))
        .find_map(|cpu| Some((cpu, crate::ports::take(&format!("cpu-{cpu}"))?)))?;
    let mut only = CpuSet::new();
    only.set(cpu);
    sched_setaffinity(None, &only).ok()?;
    Some(reservation)
}
