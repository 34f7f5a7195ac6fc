"""A URLconf that no task imports."""

urlpatterns = []
