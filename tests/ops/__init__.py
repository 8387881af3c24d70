"""Tests of the checkout's scripts, the demo, the deployment files and the benchmarks."""
