# Clusters on which benchmarks/check_planner.py measures what the planner predicts. Every host is a network namespace.
# hosts, workers_per_host, link, emulate_ms (compute of a step), emulate_mb (parameters), and maybe a slow worker.
- {hosts: 2, workers_per_host: 1, link: 100mbit, emulate_ms: 250, emulate_mb: 6}
- {hosts: 2, workers_per_host: 1, link: 1gbit, emulate_ms: 100, emulate_mb: 8}
- {hosts: 3, workers_per_host: 1, link: 200mbit, emulate_ms: 250, emulate_mb: 8}
- {hosts: 4, workers_per_host: 1, link: 50mbit, emulate_ms: 400, emulate_mb: 4}
- {hosts: 4, workers_per_host: 1, link: 200mbit, emulate_ms: 250, emulate_mb: 8}
- {hosts: 4, workers_per_host: 1, link: 400mbit, emulate_ms: 250, emulate_mb: 12}
- {hosts: 4, workers_per_host: 1, link: 1gbit, emulate_ms: 200, emulate_mb: 12}
- {hosts: 4, workers_per_host: 1, link: 200mbit, emulate_ms: 250, emulate_mb: 6, slow_worker: 2, slowdown: 1.5}
- {hosts: 6, workers_per_host: 1, link: 100mbit, emulate_ms: 300, emulate_mb: 4}
- {hosts: 8, workers_per_host: 1, link: 200mbit, emulate_ms: 300, emulate_mb: 6}
- {hosts: 2, workers_per_host: 2, link: 200mbit, emulate_ms: 250, emulate_mb: 8}
- {hosts: 2, workers_per_host: 2, link: 1gbit, emulate_ms: 200, emulate_mb: 12}
- {hosts: 4, workers_per_host: 2, link: 100mbit, emulate_ms: 300, emulate_mb: 4}
- {hosts: 4, workers_per_host: 2, link: 400mbit, emulate_ms: 300, emulate_mb: 8}
