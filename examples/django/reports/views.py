from django.db import transaction
from django.forms import modelform_factory
from django.shortcuts import get_object_or_404, redirect, render
from django.tasks.exceptions import TaskResultDoesNotExist

from .models import Report
from .tasks import count_words

ReportForm = modelform_factory(Report, fields=["text"])


def create(request):
    form = ReportForm(request.POST or None)
    if not form.is_valid():
        return render(request, "report.html", {"form": form})
    # docs: enqueue
    with transaction.atomic():
        report = form.save()
        report.result_id = count_words.enqueue(report.pk).id
        report.save()
    # docs: end
    return redirect(show, report.pk)


def show(request, pk):
    report = get_object_or_404(Report, pk=pk)
    try:
        result = count_words.get_result(report.result_id)
    except TaskResultDoesNotExist:  # the server has pruned it
        result = None
    report.refresh_from_db()
    return render(request, "report.html", {"report": report, "result": result})
