# Clusters on which benchmarks/check_planner.py measures what the planner predicts. Every host is a network namespace.
# hosts, workers_per_host, link, step_seconds (compute of a step), parameter_bytes, and maybe a slow worker.
- {hosts: 2, workers_per_host: 1, link: 100mbit, step_seconds: 0.25, parameter_bytes: 6000000}
- {hosts: 2, workers_per_host: 1, link: 1gbit, step_seconds: 0.1, parameter_bytes: 8000000}
- {hosts: 3, workers_per_host: 1, link: 200mbit, step_seconds: 0.25, parameter_bytes: 8000000}
- {hosts: 4, workers_per_host: 1, link: 50mbit, step_seconds: 0.4, parameter_bytes: 4000000}
- {hosts: 4, workers_per_host: 1, link: 200mbit, step_seconds: 0.25, parameter_bytes: 8000000}
- {hosts: 4, workers_per_host: 1, link: 400mbit, step_seconds: 0.25, parameter_bytes: 12000000}
- {hosts: 4, workers_per_host: 1, link: 1gbit, step_seconds: 0.2, parameter_bytes: 12000000}
- {hosts: 4, workers_per_host: 1, link: 200mbit, step_seconds: 0.25, parameter_bytes: 6000000, slow_worker: 2, slowdown: 1.5}
- {hosts: 6, workers_per_host: 1, link: 100mbit, step_seconds: 0.3, parameter_bytes: 4000000}
- {hosts: 8, workers_per_host: 1, link: 200mbit, step_seconds: 0.3, parameter_bytes: 6000000}
- {hosts: 2, workers_per_host: 2, link: 200mbit, step_seconds: 0.25, parameter_bytes: 8000000}
- {hosts: 2, workers_per_host: 2, link: 1gbit, step_seconds: 0.2, parameter_bytes: 12000000}
- {hosts: 4, workers_per_host: 2, link: 100mbit, step_seconds: 0.3, parameter_bytes: 4000000}
- {hosts: 4, workers_per_host: 2, link: 400mbit, step_seconds: 0.3, parameter_bytes: 8000000}
