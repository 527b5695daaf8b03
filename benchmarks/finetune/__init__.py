"""Loss after fine-tuning pretrained models with rare exchanges."""
