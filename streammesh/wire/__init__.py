"""The formats of data stored in Redis, and validation of the options that go into it. Nothing here does network I/O."""
