"""What an exchange costs on GPUs: step times on real ones, and counts on the mock GPU."""
