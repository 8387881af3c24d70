"""Measures the speed and costs of streammesh, and compares them with a bare Redis client on the same machine.

    ops/bench/run                          every group of docs/benchmarks.md, in 5 interleaved rounds
    ops/bench/run throughput runs          only these groups
    ops/bench/run --against COMMIT         the main workloads in wall time, as ratios to a release
    ops/bench/run everyday --against main  default options and plain functions, with ratios to another commit
    ops/bench/run --json figures.json      also write JSON, with the value of every round

Each case starts a new Valkey or Redis on loopback, with the append-only file synced every second. Agents are real
processes with no-op handlers. IDs, records, results and fencing are enabled.

The speed of a shared machine varies from minute to minute. Rely on the ratios to the *floors*: the results of the bare
client in the same round. Targets are therefore ratios, counts, sizes or bounds that follow from a lease. The output
ends with the missed targets, and the exit status is 1 if there are any.
"""
