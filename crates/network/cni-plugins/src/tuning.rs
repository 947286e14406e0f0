//! The `tuning` plugin: sets sysctls and attributes of a container interface. The original
//! attributes are saved where the reference plugin saves them, and restored on DEL.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use knarr_cni_plugins_core::{
    Call, Failure, LinkSettings, Success, Tuning, is_allowed, sysctl_path,
};

use crate::netns::{Netns, during};
use crate::route::{Link, link, read_mac};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "tuning",
    about: "chained: sets sysctls and interface attributes",
    add,
    del,
    check,
    ..PLAIN
};

const DATA_DIR: &str = "/run/cni/tuning";
/// The file with regular expressions of the allowed sysctls. Without it, all are allowed.
const ALLOWED: &str = "/etc/cni/tuning/allowlist.conf";

fn backup(call: &Call, tuning: &Tuning) -> PathBuf {
    let dir = if tuning.data_dir.is_empty() { DATA_DIR } else { &tuning.data_dir };
    Path::new(dir).join(format!("{}_{}.json", call.container, call.interface))
}

fn add(call: &Call) -> Result<Success, Failure> {
    let tuning = Tuning::read(call)?;
    let mut result = call.chained()?;

    check_sysctls_allowed(&tuning)?;

    let mut netns = Netns::open(&call.netns)?;
    for (key, value) in &tuning.sysctl {
        let path = sysctl_path(key, &call.interface)?;
        netns.run(|| fs::write(&path, value))?.map_err(during(path.clone()))?;
    }
    if tuning.wanted == LinkSettings::default() {
        return Ok(result);
    }

    let dev = netns.link(&call.interface)?;
    let original = current_settings(&dev, &tuning.wanted);
    write_backup(&backup(call, &tuning), &original).map_err(during("failed to create backup"))?;

    change(&mut netns, &dev, &tuning.wanted)?;
    if let Some(mac) = &tuning.wanted.mac {
        let interfaces = result.interfaces.iter_mut().filter(|link| link.name == call.interface);
        interfaces.for_each(|link| link.mac.clone_from(mac));
    }
    Ok(result)
}

/// Without an allowlist file, every sysctl is allowed.
fn check_sysctls_allowed(tuning: &Tuning) -> Result<(), Failure> {
    let allowlist = match fs::read_to_string(ALLOWED) {
        Ok(allowlist) => allowlist,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(during(ALLOWED)(error)),
    };

    for key in tuning.sysctl.keys() {
        if !is_allowed(&allowlist, key)? {
            return Err(format!("Sysctl {key} is not allowed by {ALLOWED}").into());
        }
    }
    Ok(())
}

fn write_backup(path: &Path, settings: &LinkSettings) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    fs::write(path, serde_json::to_vec(settings).expect("keys are strings"))
}

/// The link's current values of the settings that are to be changed.
fn current_settings(dev: &Link, wanted: &LinkSettings) -> LinkSettings {
    LinkSettings {
        mac: wanted.mac.as_ref().map(|_| dev.mac_text()),
        promisc: wanted.promisc.map(|_| dev.flags & link::PROMISC != 0),
        mtu: wanted.mtu.map(|_| dev.mtu),
        allmulti: wanted.allmulti.map(|_| dev.flags & link::ALLMULTI != 0),
        queue: wanted.queue.map(|_| dev.queue),
    }
}

fn change(netns: &mut Netns, dev: &Link, wanted: &LinkSettings) -> Result<(), Failure> {
    let mac = wanted.mac.as_deref().map(read_mac).transpose()?;
    let mut on = 0;
    let mut off = 0;
    for (flag, wanted) in [(link::PROMISC, wanted.promisc), (link::ALLMULTI, wanted.allmulti)] {
        match wanted {
            Some(true) => on |= flag,
            Some(false) => off |= flag,
            None => {}
        }
    }

    netns.change(dev, (on, off), |out| {
        mac.iter().for_each(|mac| out.put(link::MAC, mac));
        wanted.mtu.iter().for_each(|mtu| out.put(link::MTU, &mtu.to_ne_bytes()));
        wanted.queue.iter().for_each(|queue| out.put(link::QUEUE, &queue.to_ne_bytes()));
    })
}

fn del(call: &Call) -> Result<(), Failure> {
    // ADD failed with the same error, so there is nothing to undo.
    let Ok(tuning) = Tuning::read(call) else { return Ok(()) };
    let path = backup(call, &tuning);
    let Ok(text) = fs::read(&path) else { return Ok(()) };
    if let (Some(mut space), Ok(before)) =
        (Netns::open_existing(&call.netns)?, serde_json::from_slice::<LinkSettings>(&text))
        && let Some(dev) = space.find(&call.interface)?
    {
        change(&mut space, &dev, &before)?;
    }
    fs::remove_file(&path).map_err(during(format!("failed to remove file {}", path.display())))
}

fn check(call: &Call) -> Result<(), Failure> {
    let tuning = Tuning::read(call)?;
    call.chained()?;

    let mut netns = Netns::open(&call.netns)?;
    for (key, value) in &tuning.sysctl {
        let path = sysctl_path(key, &call.interface)?;
        let current = netns.run(|| fs::read_to_string(&path))?.map_err(during(path.clone()))?;
        let current = current.trim_end_matches('\n');
        if current != value {
            let reason =
                format!("configured value of {path} is {value}, current value is {current}");
            return Err(format!("Error: Tuning {reason}").into());
        }
    }

    let dev = netns.link(&call.interface)?;
    let current = current_settings(&dev, &tuning.wanted);
    let mac = tuning.wanted.mac.as_ref().map(|mac| mac.to_lowercase());
    if current == (LinkSettings { mac, ..tuning.wanted.clone() }) {
        return Ok(());
    }
    let name = &dev.name;
    let wanted = &tuning.wanted;
    Err(format!("Error: Tuning configured {name} as {wanted:?}, it is {current:?}").into())
}
