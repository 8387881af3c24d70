"""Shared test utilities: servers, fault-injecting proxies, subprocesses and polling."""
