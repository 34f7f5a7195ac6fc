from django.db import models


class Report(models.Model):
    text = models.TextField()
    top_words = models.JSONField(null=True, editable=False)
    result_id = models.CharField(max_length=64, editable=False)

    def __str__(self):
        return self.text[:60]
