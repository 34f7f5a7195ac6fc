from django.db import migrations, models

ID = models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            "Report",
            [
                ("id", ID),
                ("text", models.TextField()),
                ("top_words", models.JSONField(null=True, editable=False)),
                ("result_id", models.CharField(max_length=64, editable=False)),
            ],
        )
    ]
