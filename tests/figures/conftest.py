"""The stores that tests of figures run on."""

from tests.figures.test_remembering import cluster, file_store, store  # noqa: F401
