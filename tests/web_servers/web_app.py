"""A web application with module-level clients. Each request stores a value and reads it back."""

import os

if os.environ.get("PATCH_AT_IMPORT"):
    from gevent import monkey

    monkey.patch_all()

import p2pkv

kv, async_kv = p2pkv.Client(), p2pkv.AsyncClient()
if os.environ.get("CALL_AT_IMPORT"):
    for _ in range(3):
        kv.put("import", b"value")


def wsgi(environ, start_response):
    key = environ["PATH_INFO"]
    kv.put(key, value := key.encode() * 4096)
    assert kv.get(key) == value
    start_response("200 OK", [])
    return [b"%d %d" % (os.getpid(), len(kv.router.published))]


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        key = scope["path"]
        await async_kv.put(key, value := key.encode() * 4096)
        assert await async_kv.get(key) == value
        body = b"%d %d" % (os.getpid(), len(async_kv.router.published))
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": body})
