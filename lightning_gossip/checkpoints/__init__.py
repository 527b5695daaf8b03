"""What is saved, and how a training resumes. Read ``files`` for the format, then ``saving``."""
