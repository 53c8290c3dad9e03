"""The driver of `_core`: sockets, timers and background tasks.

All of it runs on one asyncio thread per process, for both `Client` and `AsyncClient`. So there is one implementation,
its state needs no locks, a busy application cannot stop the renewals, and Ctrl-C cannot interrupt it halfway. Methods
run on that thread. Constructors, properties and methods that say so may be used from any thread.
"""
