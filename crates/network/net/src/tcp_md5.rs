//! TCP MD5 signatures (RFC 2385), for BGP sessions with a password.

use std::io;
use std::mem::size_of;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};

use nix::libc;
use socket2::SockAddr;

/// `TCP_MD5SIG_MAXKEYLEN`
const MAX_PASSWORD: usize = 80;

/// `struct tcp_md5sig`
#[repr(C)]
struct Md5Signature {
    peer: libc::sockaddr_storage,
    flags: u8,
    prefix: u8,
    length: u16,
    link: libc::c_int,
    password: [u8; MAX_PASSWORD],
}

/// Makes a socket sign its segments to a peer, and drop unsigned segments from that peer.
///
/// # Errors
/// The password is empty or longer than 80 bytes, or the kernel lacks `CONFIG_TCP_MD5SIG`.
#[allow(unsafe_code)] // no library has this option
pub fn sign_segments(socket: impl AsFd, peer: SocketAddr, password: &[u8]) -> io::Result<()> {
    if !(1..=MAX_PASSWORD).contains(&password.len()) {
        let message = format!("a password must have 1 to {MAX_PASSWORD} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }

    let address = SockAddr::from(peer);
    // SAFETY: all zeros are valid for each of its fields.
    let mut option: Md5Signature = unsafe { std::mem::zeroed() };
    // SAFETY: a sockaddr_storage has room for any address, and the two do not overlap.
    unsafe {
        let to = (&raw mut option.peer).cast::<u8>();
        to.copy_from_nonoverlapping(address.as_ptr().cast(), address.len() as usize);
    }
    option.length = password.len() as u16;
    option.password[..password.len()].copy_from_slice(password);

    let fd = socket.as_fd().as_raw_fd();
    let length = size_of::<Md5Signature>();
    // SAFETY: the option is a whole tcp_md5sig, and the length passed is its size.
    let result = unsafe {
        let option = (&raw const option).cast();
        libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_MD5SIG, option, length as u32)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
