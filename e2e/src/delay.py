"""Makes two tap devices, and passes each frame from one to the other so many seconds later."""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


def tap(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return device


one, other, delay = tap(sys.argv[1]), tap(sys.argv[2]), float(sys.argv[3])
frames = collections.deque()
print("there", flush=True)
while True:
    wait = max(0, frames[0][0] - time.monotonic()) if frames else None
    for device in select.select([one, other], [], [], wait)[0]:
        to = other if device == one else one
        frames.append((time.monotonic() + delay, to, os.read(device, 65536)))
    while frames and frames[0][0] <= time.monotonic():
        _, to, frame = frames.popleft()
        try:
            os.write(to, frame)
        except OSError:
            pass  # A device that is down takes nothing.
