"""The client's rules, without I/O. Time and randomness are arguments, and all times are in seconds.

They follow the Rust client in `client/src/http`, where modules of the same names explain them at more length.
"""
