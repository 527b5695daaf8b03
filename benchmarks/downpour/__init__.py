"""The accuracy of a parameter server's model."""
