"""The project's only model."""

from django.db import models


class Order(models.Model):
    name = models.CharField(max_length=40, unique=True)
