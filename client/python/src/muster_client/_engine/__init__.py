"""The driver of `_core`: sockets, timers and background tasks.

It runs on one asyncio thread per process, for both `Client` and `AsyncClient`. So there is one implementation, its
state needs no locks, a busy application cannot stop the renewals, and Ctrl-C cannot interrupt it halfway. Methods run
on that thread. Constructors, properties and methods that say so may be used from any thread. The one exception is the
first attempt of a call, which its caller makes (`direct.py`).
"""
