"""The memory and the start-up time of many replicas on one machine."""
