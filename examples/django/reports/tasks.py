import re
from collections import Counter

from django.tasks import task

from .models import Report


@task
def count_words(report_id):
    report = Report.objects.get(pk=report_id)
    words = Counter(re.findall(r"\w+", report.text.casefold()))
    report.top_words = words.most_common(5)
    report.save(update_fields=["top_words"])
    return words.total()
