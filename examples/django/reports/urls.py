from django.contrib import admin
from django.urls import path

from . import views

urlpatterns = [
    path("", views.create),
    path("reports/<int:pk>/", views.show),
    path("admin/", admin.site.urls),
]
