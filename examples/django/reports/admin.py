from django.conf import settings
from django.contrib import admin
from django.utils.html import format_html

from .models import Report


@admin.register(Report)
class ReportAdmin(admin.ModelAdmin):
    list_display = ["__str__", "top_words", "task"]

    def task(self, report):
        url = f"http://{settings.CONSOLE_ADDRESS}/#/tasks?key={report.result_id}"
        return format_html('<a href="{}">Open in the console</a>', url)
