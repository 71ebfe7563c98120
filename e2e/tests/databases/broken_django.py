"""Django views with one mistake each, which the path selects. Do not copy them.

The arguments are the port and the version. The version `correct` serves every path without a mistake.
"""

import json
import os
import sys
from contextlib import nullcontext, suppress
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.servers import basehttp
from django.core.wsgi import get_wsgi_application
from django.db import IntegrityError, connection, models, transaction
from django.db.backends.postgresql.features import DatabaseFeatures
from django.http import HttpResponse, JsonResponse
from django.urls import path

PORT, VERSION = sys.argv[1:]
URL = urlsplit(os.environ["DATABASE_URL"])
DATABASE = {"ENGINE": "django.db.backends.postgresql", "HOST": URL.hostname, "PORT": URL.port, "USER": URL.username, "NAME": URL.path[1:]}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], LOGGING_CONFIG=None, DATABASES={"default": DATABASE | {"ATOMIC_REQUESTS": True}})
DatabaseFeatures.minimum_database_version = (13,)  # Django would refuse the oldest version that Pyramid supports.
django.setup()


class Order(models.Model):
    subscription = models.TextField()
    number = models.IntegerField()
    coupon = models.TextField(null=True)

    class Meta:
        app_label = "shop"
        db_table = "orders"


def save(order):
    try:
        with transaction.atomic():
            order.save()
    except IntegrityError:
        order.coupon = None
        order.save()


def select(query, *arguments):
    with connection.cursor() as db:
        db.execute(query, arguments)
        return db.fetchone()[0]


def finish():
    return HttpResponse(select("SELECT pyramid_finish()"))


def correct(orders):
    for order in orders:
        save(order)
    return finish()


def returns_503(orders):
    for order in orders:
        if order.coupon:  # The service that checks coupons is down.
            return JsonResponse({}, status=503)
        save(order)
    return finish()


def returns_422(orders):
    for order in orders:
        if order.coupon:
            return JsonResponse({"offset": order.number, "reason": "unknown coupon"}, status=422)
        save(order)
    return finish()


def catches_duplicate(orders):
    for order in orders:
        with suppress(IntegrityError):
            order.save()
    return finish()


def returns_500(orders):
    try:
        with transaction.atomic():
            Order.objects.bulk_create(orders)
    except IntegrityError:
        return JsonResponse({}, status=500)
    return finish()


def never_finishes(orders):
    for order in orders:
        save(order)
    return HttpResponse("ok")


def forgets_finish(orders):
    return never_finishes(orders) if orders else finish()


def view(request, apply):
    push = json.loads(request.body)
    if not select("SELECT pyramid_begin(%s)", request.headers["Pyramid-Ticket"]):
        return finish()
    orders = [Order(subscription=push["subscription"], **json.loads(record["value"])) for record in push["records"]]
    return (correct if VERSION == "correct" else apply)(orders)


@transaction.non_atomic_requests
def view_with_atomic_block(request, apply):
    with transaction.atomic():
        return view(request, apply)


@transaction.non_atomic_requests
def view_under_autocommit(request):
    with transaction.atomic() if VERSION == "correct" else nullcontext():
        return view(request, correct)


def handler500(request):
    return HttpResponse(str(sys.exc_info()[1]), status=500)


urlpatterns = [
    path("returns-503", view_with_atomic_block, {"apply": returns_503}),
    path("returns-422", view_with_atomic_block, {"apply": returns_422}),
    path("catches-duplicate", view_with_atomic_block, {"apply": catches_duplicate}),
    path("forgets-finish", view_with_atomic_block, {"apply": forgets_finish}),
    path("never-finishes", view_with_atomic_block, {"apply": never_finishes}),
    path("atomic-request-returns-500", view, {"apply": returns_500}),
    path("autocommit", view_under_autocommit),
]

basehttp.WSGIRequestHandler.log_message = lambda *_: None
basehttp.WSGIServer.request_queue_size = 128
basehttp.run("127.0.0.1", int(PORT), get_wsgi_application(), threading=True)
