"""A Django task."""

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


@task
def send_receipt(order: int) -> str:
    return f"sent {order}"
