"""The description of the API in OpenAPI, and the page that shows it."""
