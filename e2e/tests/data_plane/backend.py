"""An echo server for gRPC (port 9001) and one for WebSockets (9002), and a silent port (9003)."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import websockets


async def echo(connection: Any) -> None:
    async for message in connection:
        await connection.send(message)


async def main() -> None:
    method = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
    server = grpc.server(
        ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Echo", {"Call": method})]
    )
    server.add_insecure_port("0.0.0.0:9001")
    server.start()

    with socket.create_server(("0.0.0.0", 9003), backlog=4096):
        async with websockets.serve(echo, "0.0.0.0", 9002, ping_interval=None):
            print("listening", flush=True)
            await asyncio.Future()


asyncio.run(main())
