"""What the collectives in the steps of Hugging Face's trainers cost between two places."""
