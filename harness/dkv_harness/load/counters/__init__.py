"""What a test counts about its requests, and the terms that a user can require of those figures."""
