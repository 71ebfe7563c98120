DELETE FROM pyramid_outbox WHERE stream = 'orders' AND key = convert_to('customer-4711', 'UTF8')
    AND (value <> '' OR headers - '{content-type,traceparent,tracestate}'::text[] <> '{}');
