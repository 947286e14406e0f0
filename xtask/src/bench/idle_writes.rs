//! The bytes that an idle cluster writes to its disk, counted at a loop device with ext4.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use super::{Outcome, Row, Site};

/// The writes of the start must have reached the device.
const SETTLE: Duration = Duration::from_secs(60);
const SECTOR: f64 = 512.0;
const DAY: f64 = 86_400.0;

pub(super) fn idle_writes(site: &Site, seconds: usize) -> Outcome<Vec<Row>> {
    // The journal and the inode tables are zeroed now, and not in the background.
    let script = "truncate -s 1G disk && mkfs.ext4 -q -b 4096 \
                  -E lazy_itable_init=0,lazy_journal_init=0 disk \
                  && mkdir mnt && mount -o loop disk mnt && findmnt -no SOURCE mnt";
    let output = Command::new("sh").args(["-c", script]).current_dir(&site.dir).output()?;
    let device = String::from_utf8(output.stdout)?;
    let device = device.trim().strip_prefix("/dev/").ok_or("failed to mount a loop device")?;

    let on_device = Site { knarr: site.knarr.clone(), dir: site.dir.join("mnt") };
    let cluster = on_device.up()?;
    sleep(SETTLE);

    let before = sectors_written(device)?;
    sleep(Duration::from_secs(seconds as u64));
    let bytes = (sectors_written(device)? - before) * SECTOR;

    drop(cluster);
    Command::new("umount").arg(&on_device.dir).status()?;
    let per_day = bytes / 1e6 * DAY / seconds as f64;
    Ok(vec![Row::new("disk writes, idle", "MB/day", vec![per_day]).at_most(100.0)])
}

fn sectors_written(device: &str) -> Outcome<f64> {
    let text = fs::read_to_string("/proc/diskstats")?;
    let mut lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let fields = lines.find(|fields| fields[2] == device).ok_or("the loop device is gone")?;
    Ok(fields[9].parse()?)
}
