from django.db import models


class Customer(models.Model):
    last_item = models.TextField(null=True)

    class Meta:
        db_table = "customers"


class Invoice(models.Model):
    item = models.TextField()

    class Meta:
        db_table = "invoices"
        constraints = [models.CheckConstraint(condition=~models.Q(item="bad"), name="item_is_not_bad")]
