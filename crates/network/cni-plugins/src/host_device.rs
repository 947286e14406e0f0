//! The `host-device` plugin: moves a host interface into the container, and back on DEL. Its
//! original name is stored on the interface itself.

use std::fs;
use std::path::{Path, PathBuf};

use knarr_cni_plugins_core::{Call, Command, DeviceConfig, Failure, Interface, Success};

use crate::container::{self, Duplicates, configure, result_interface};
use crate::ipam::{self, Ipam};
use crate::netns::{Netns, during};
use crate::route::{Link, link, read_mac};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "host-device",
    about: "moves a host interface into the container",
    add,
    del,
    check,
    gc: container::collect_garbage,
    status: container::status,
    ..PLAIN
};

const PCI: &str = "/sys/bus/pci/devices";
const AUXILIARY: &str = "/sys/bus/auxiliary/devices";
/// Drivers that give a device to user space, so that it has no link.
const USERSPACE_DRIVERS: [&str; 3] = ["vfio-pci", "uio_pci_generic", "igb_uio"];

fn is_without_link(config: &DeviceConfig) -> bool {
    let driver = fs::read_link(Path::new(PCI).join(&config.pci).join("driver"));
    let named = |name: &std::ffi::OsStr| USERSPACE_DRIVERS.iter().any(|known| name == *known);
    !config.pci.is_empty() && driver.is_ok_and(|driver| driver.file_name().is_some_and(named))
}

/// The first link in a device's folder.
fn link_in(dir: &Path) -> Result<String, Failure> {
    let mut entries = fs::read_dir(dir).map_err(during(format!("{}", dir.display())))?;
    let first = entries.find_map(|entry| entry.ok()?.file_name().into_string().ok());
    first.ok_or_else(|| format!("failed to find network device in path {}", dir.display()).into())
}

fn folder_of(device: &str) -> PathBuf {
    let pci = Path::new(PCI).join(device);
    let devices = fs::read_dir(&pci).into_iter().flatten().flatten();
    let mut virtio =
        devices.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"virtio"));
    let direct = [pci.join("net"), Path::new(AUXILIARY).join(device).join("net")];
    let found = direct.into_iter().find(|dir| dir.exists());
    found.or_else(|| virtio.next().map(|entry| entry.path().join("net"))).unwrap_or(pci)
}

fn find(host: &mut Netns, config: &DeviceConfig) -> Result<Link, Failure> {
    if !config.device.is_empty() {
        return host.link(&config.device);
    }
    if !config.hwaddr.is_empty() {
        let wanted = read_mac(&config.hwaddr)?;
        let mut links = host.links()?.into_iter();
        let found = links.find(|link| link.mac == wanted);
        return found.ok_or_else(|| "failed to find physical interface".into());
    }

    let dir = match &*config.kernel_path {
        "" => folder_of(&config.pci),
        path => Path::new(path).join("net"),
    };
    host.link(&link_in(&dir)?)
}

fn add(call: &Call) -> Result<Success, Failure> {
    let config = DeviceConfig::read(call)?;
    let mut netns = Netns::open(&call.netns)?;
    let without_link = is_without_link(&config);

    let interface = if without_link {
        Interface {
            name: call.interface.clone(),
            sandbox: call.netns.clone(),
            ..Interface::default()
        }
    } else {
        let mut host = Netns::host()?;
        let dev = find(&mut host, &config).map_err(during("failed to find host device"))?;
        let fd = netns.fd();
        // Move and rename in one step, so that the old name never appears in the container.
        host.change(&dev, (link::UP, 0), |out| {
            out.put(link::NETNS, &fd.to_ne_bytes());
            out.text(link::NAME, &call.interface);
            out.text(link::ALIAS, &dev.name);
        })?;
        result_interface(&netns.link(&call.interface)?, &call.netns)
    };

    let mut result = Success { interfaces: vec![interface], ..Success::default() };
    if let Some(ipam) = Ipam::of(call) {
        let allocated = ipam.add()?;
        (result.ips, result.routes) = (allocated.ips, allocated.routes);
        result.ips.iter_mut().for_each(|ip| ip.interface = Some(0));
        result.dns = config.link.dns;
        if !without_link {
            let configured = configure(&mut netns, &call.interface, &result, Duplicates::Sought);
            // Release the addresses on failure.
            configured.inspect_err(|_| drop(ipam.act(Command::Del)))?;
        }
    }
    Ok(result)
}

fn del(call: &Call) -> Result<(), Failure> {
    ipam::release_with_link(call, || return_to_host(call))
}

fn return_to_host(call: &Call) -> Result<(), Failure> {
    if let Some(mut space) = Netns::open_existing(&call.netns)?
        && let Some(dev) = space.find(&call.interface)?
        && !dev.alias.is_empty()
    {
        let fd = Netns::host()?;
        space.change(&dev, (0, link::UP), |out| {
            out.put(link::NETNS, &fd.fd().to_ne_bytes());
            out.text(link::NAME, &dev.alias);
            out.put(link::ALIAS, &[]);
        })?;
    }
    Ok(())
}

fn check(call: &Call) -> Result<(), Failure> {
    match is_without_link(&DeviceConfig::read(call)?) {
        true => Ipam::of(call).map_or(Ok(()), |ipam| ipam.act(Command::Check)),
        false => {
            let dev = Netns::open(&call.netns)?.link(&call.interface)?;
            container::check(call, &dev.kind)
        }
    }
}
