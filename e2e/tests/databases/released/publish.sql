BEGIN;
INSERT INTO orders VALUES ('ann', 300);
SELECT pyramid_publish('orders', key => 'ann', value => '{"customer":"ann","cents":300}');
COMMIT;
