"""The real planner, meters, balancer and hot rules under modelled load: see docs/load.md."""
